"""Checks of the training loop. They can raise or warn, and change no result."""
