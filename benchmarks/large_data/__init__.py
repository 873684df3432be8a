"""Benchmarks of data and models that are too large for one process. They need Linux."""
