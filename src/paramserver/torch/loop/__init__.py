"""`paramserver.torch.join`: the user keeps their training loop, and every process runs it with its own optimizer."""
