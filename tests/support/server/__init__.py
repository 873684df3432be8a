"""Servers and their parts in the test's own process."""
