"""Modules of PyTorch and functions of JAX as models, and the examples that they read."""
