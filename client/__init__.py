"""The client: submits a job to a server, watches it and fetches its parameters."""
