"""Observers of the training loop: optimizer steps, backward passes, discarded gradients, and the guard."""
