"""Fault-tolerant training, in which workers can fail, restart and join while the others continue."""
