"""The run directory: how a training writes it, and how it is read again."""
