"""What every process needs from the operating system: cores, files, signals and logging."""
