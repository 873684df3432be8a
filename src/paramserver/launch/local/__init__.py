"""Starts servers and workers: as processes of this machine, on Ray, or inside this process."""
