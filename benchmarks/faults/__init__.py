"""Behavior under failures and over long runs."""
