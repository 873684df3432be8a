"""The argument `progress` of `train`: callbacks, and the view in a notebook."""
