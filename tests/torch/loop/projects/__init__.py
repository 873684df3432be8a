"""Six ordinary PyTorch projects. `NAME_plain.py` is the plain loop, and `NAME.py` the same with `join`."""
