"""What stages and reducers may ask for, as values; nothing here sends."""
