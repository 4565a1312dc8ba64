"""The layout of a model: which ranks hold each tensor, and which wrappers already average or shard it."""
