"""Compares the models that `sync` and `async` train from the same PyTorch loop."""
