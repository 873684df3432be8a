"""The job schema: keys, defaults, bounds, and which settings are compatible."""
