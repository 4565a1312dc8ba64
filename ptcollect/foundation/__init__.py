"""Modules that all other layers use: pytrees, state, options, and wrappers of torch's private APIs."""
