"""Independent implementations that tests compare the package with."""
