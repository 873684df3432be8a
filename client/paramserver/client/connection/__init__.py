"""The connection to a running server: `Client`, and how it repeats calls."""
