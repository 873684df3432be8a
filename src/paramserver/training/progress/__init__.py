"""The argument `progress` of `train`: callbacks, loggers, and the view in a notebook."""
