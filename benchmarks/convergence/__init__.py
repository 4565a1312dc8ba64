"""Loss reached by training with each pipeline."""
