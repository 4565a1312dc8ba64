"""Trees of tensors, their dtypes, and state by their paths."""
