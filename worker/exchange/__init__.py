"""What a worker sends and receives: parameters, gradients and rows of embedding tables."""
