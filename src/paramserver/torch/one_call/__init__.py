"""Training a PyTorch module in one call: as an ordinary loop on top of `join`, or with the optimizer on the server."""
