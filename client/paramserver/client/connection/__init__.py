"""The connection to a running server: `Client`, and how it retries calls."""
