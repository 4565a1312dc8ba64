"""All that watches the training loop: optimizer steps, backward passes, discarded gradients, and the guard."""
