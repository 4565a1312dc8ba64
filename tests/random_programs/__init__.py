"""Seeded random programs that combine many options, each checked against an independent oracle."""
