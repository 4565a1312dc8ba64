"""Pipeline state: layout, validation and checkpoint format."""
