"""PyTorch modules and JAX functions as models, and the examples that they read."""
