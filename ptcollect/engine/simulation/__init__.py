"""Simulation and planning on virtual ranks, with traffic counts and predicted times."""
