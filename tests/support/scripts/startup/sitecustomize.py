"""Makes a new interpreter that imports PyTorch start and end about a third faster. See `runner.launch_env`.

Otherwise the garbage collector visits all of PyTorch's objects several times during the import, and again at the exit.
"""

import atexit
import gc

gc.set_threshold(100_000)
atexit.register(gc.freeze)
