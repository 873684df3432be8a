"""What a training produces: the result, the trained model and the run directory."""
