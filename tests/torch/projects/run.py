"""Runs the script of a project with another number of workers, kills one of them, and prints the hash of the result.

python run.py paramserver.jax 2      in the folder of the project
"""

import os
import runpy
import signal
import sys
from importlib import import_module
from pathlib import Path

entry, workers = import_module(sys.argv[1]), int(sys.argv[2])
train, killed = entry.train, []


def kill_a_worker(update):
    """Kill the first worker, once the training has begun."""
    if update.step > 5 and workers and not killed:
        children = [pid for file in Path("/proc/self/task").glob("*/children") for pid in file.read_text().split()]
        killed.extend(pid for pid in children if "paramserver.worker" in Path(f"/proc/{pid}/cmdline").read_text())
        os.kill(int(killed[0]), signal.SIGKILL)


def train_otherwise(*arguments, **settings):
    """Train with the requested number of workers."""
    return train(*arguments, **settings | {"workers": workers, "progress": kill_a_worker})


entry.train = train_otherwise
sys.path.insert(0, "")
result = runpy.run_path("with_paramserver.py", run_name="__main__")["result"]
assert len(killed) >= bool(workers), "no worker was killed"
print(result.theta_sha256)
