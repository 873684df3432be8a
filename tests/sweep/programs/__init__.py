"""Runs programs with random settings on real servers, and compares their θ with that of `torch.optim`."""
