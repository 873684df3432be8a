"""Faults of machines, networks and disks during a training."""
