"""What every process needs from the operating system: cores, files, memory, processes, signals and sockets.

Everything that differs between Linux, macOS and Windows is in this folder. No other module asks which system it runs
on, or uses a name that one of them lacks.
"""
