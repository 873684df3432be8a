"""Compares two workers with what a user has without paramserver: one plain loop."""
