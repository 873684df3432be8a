"""The connection to a running server: `Client`, how it retries calls, and its copies of snapshots."""
