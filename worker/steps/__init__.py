"""Steps that are more than the gradient of one batch: local steps, private steps, and losses with denominators."""
