"""Submits jobs to a server, watches them and fetches their parameters; local processes; the command line."""
