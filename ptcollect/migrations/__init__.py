"""Converts what earlier releases stored, with one module for each kind of stored data."""
