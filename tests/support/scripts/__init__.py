"""Training scripts with PyTorch, and the code that runs and observes them."""
