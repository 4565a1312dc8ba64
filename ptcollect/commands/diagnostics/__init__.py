"""The checks of a distributed launch that ``python -m ptcollect doctor`` runs."""
