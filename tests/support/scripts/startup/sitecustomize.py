"""Speeds up start-up and exit by about 30 % in interpreters that import PyTorch. See `runner.launch_env`.

Otherwise the garbage collector visits all of PyTorch's objects several times during the import, and again at the exit.
"""

import atexit
import gc

gc.set_threshold(100_000)
atexit.register(gc.freeze)
