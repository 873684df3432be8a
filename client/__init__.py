"""The small client: connects to a server, submits jobs, watches them and fetches their parameters."""
