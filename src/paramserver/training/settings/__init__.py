"""Turns the arguments of `train` into a job."""
