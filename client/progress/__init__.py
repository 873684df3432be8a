"""Shows the progress of a job. `view` interprets the status of a server, and every display uses it."""
