"""A PyTorch module as a model."""
