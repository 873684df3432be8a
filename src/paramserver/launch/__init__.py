"""Starts servers, workers and scripts: on this machine, on Ray, or under a launcher such as `srun`."""
