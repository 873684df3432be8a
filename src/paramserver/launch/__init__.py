"""Starts servers and workers: on this machine, over ssh, on Ray, or under a launcher such as `srun`."""
