"""What a process needs to continue a run: the objects of `join`, and the position."""
