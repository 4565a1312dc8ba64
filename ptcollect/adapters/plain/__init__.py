"""Gradient pipelines on a module without a wrapper: `sync_grads`, `overlap` and their adapter."""
