"""Training on clusters: with launchers such as Slurm, on Kubernetes, and on Ray."""
