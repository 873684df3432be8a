"""The dashboard as a process, and statuses for it to show."""
