"""The client: fills in a job's defaults, submits it to a server, watches it and fetches its parameters."""
