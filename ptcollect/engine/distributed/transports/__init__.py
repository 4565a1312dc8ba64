"""Transports, which move bytes between ranks. Each implements `Transport`, and `choice.py` selects one."""
