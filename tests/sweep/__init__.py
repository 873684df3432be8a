"""Draws settings at random, and judges the results with other libraries: `programs/` and `jobs/`."""
