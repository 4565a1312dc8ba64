"""Reads what earlier releases stored, with one module for each kind of stored data.

Each module belongs to the layer of the code that reads today's format, so this one imports none of them.
"""
