"""Snapshots, logs and state directories, and the faults of disks."""
