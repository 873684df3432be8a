"""Training on clusters: with launchers such as Slurm, and on Ray."""
