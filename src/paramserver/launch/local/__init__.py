"""Starts servers and workers as processes of this machine."""
