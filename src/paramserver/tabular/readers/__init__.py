"""Opens files, functions and objects in memory as a `Source`. Start at `formats`."""
