"""The run directory: how training writes it, and how it is read again."""
