"""Draws batches from the argument of `run.steps`, and divides them into parts that any process can load."""
