"""When a job is saved, and how it continues after a crash or with more steps."""
