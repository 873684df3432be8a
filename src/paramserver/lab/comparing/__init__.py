"""Compares ways to train a model: simulated runs over several seeds, on all cores."""
