"""Time and memory of synchronization."""
