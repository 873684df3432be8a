"""Turns the arguments of `train` into a job, and fills in the defaults."""
