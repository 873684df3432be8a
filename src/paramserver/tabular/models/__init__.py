"""The built-in models, in numpy, with their losses."""
