"""The same calls on virtual ranks, with counts and clocks."""
