"""Shows the status of a job on a terminal or in a log."""
