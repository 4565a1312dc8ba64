"""The description of a model: which ranks hold each tensor, and who already averages or shards it."""
