"""A numpy program, a PyTorch loop and a job file, which a test can slow down, and a disk that it can hold up.

They run in the test's folder. Their result depends on SLURM_ARRAY_TASK_ID. Every process appends a line to
`logs/steps-TASK` in each step, and sleeps a little while `logs/slow` exists.
"""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

STEPS = 1000

#: The arguments of `launch` for each kind of job. Each has two shards if two processes compute.
ARGUMENTS = {"program": "fit.py", "job file": "job.toml", "PyTorch loop": "train.py"}

_PACE = """
import os, time
TASK = int(os.environ.get("SLURM_ARRAY_TASK_ID", 0))

def note_step():
    with open(f"logs/steps-{TASK}", "a") as file:
        file.write("step\\n")
    time.sleep(0.2 * os.path.exists("logs/slow"))
"""

_PROGRAM = f"""
import numpy as np
import paramserver as ps
from pace import TASK, note_step

with ps.connect(init={{"w": np.zeros(3)}}, steps={STEPS}, learning_rate=0.001, snapshot_every_s=3600) as server:
    for step in server.steps():
        note_step()
        server.push({{"w": server.pull()["w"] - np.random.default_rng([server.rank, step]).normal(TASK, size=3)}})
"""

_MODEL = """
import numpy as np
from pace import TASK, note_step

class Mean:
    def init(self, rng, batch):
        return {"w": np.ones(3)}

    def loss_and_grad(self, params, batch):
        note_step()
        error = params["w"] - batch.x.mean(0) + TASK
        return float(error @ error) / 2, {"w": error}
"""

_JOB = f"""
task = {{ use = "mean.py:Mean" }}
data = {{ source = "data.npz", shards = 2, batch_size = 8 }}
train = {{ steps = {STEPS} }}
optimizer = {{ name = "sgd", learning_rate = 0.001, schedule = "constant" }}
server = {{ snapshot_every_s = 3600 }}
"""

_PYTORCH_LOOP = f"""
import torch
from pace import TASK, note_step
from paramserver.torch import connect

torch.manual_seed(0)
loader = torch.utils.data.DataLoader(torch.randn(8 * {STEPS}, 3), batch_size=8, shuffle=True)
model = torch.nn.Linear(3, 1)
with connect(model, loader, epochs=1, optimizer="sgd", learning_rate=0.001, snapshot_every_s=3600) as run:
    for epoch in run.epochs():
        for x in run.batches():
            note_step()
            (model(x) - TASK).square().mean().backward()
            run.push()
"""

#: A server's `fsync` waits while `logs/hold` exists, and then fails if `logs/full` exists.
_DISK = """
import errno, os, sys, time

def fsync(descriptor, real=os.fsync):
    while os.path.exists("logs/hold"):
        open("logs/held", "w").close()
        time.sleep(0.01)
    if os.path.exists("logs/full"):
        raise OSError(errno.ENOSPC, "No space left on device")
    real(descriptor)

if "--state" in sys.orig_argv:
    os.fsync = fsync
"""


class Project:
    """The files of all three jobs in a folder. For `hold` and `full`, put `disk` on the import path."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.disk = folder / ".disk"
        self.slow, self.hold, self.held, self.full = (
            folder / "logs" / name for name in ("slow", "hold", "held", "full")
        )
        self.disk.mkdir(parents=True)
        (folder / "logs").mkdir()
        files = {"pace.py": _PACE, "fit.py": _PROGRAM, "mean.py": _MODEL, "job.toml": _JOB, "train.py": _PYTORCH_LOOP}
        for name, text in (files | {".disk/sitecustomize.py": _DISK}).items():
            (folder / name).write_text(text, encoding="utf-8")
        rng = np.random.default_rng(0)
        np.savez(folder / "data.npz", x=rng.normal(size=(64, 3)), y=rng.normal(size=64))

    def steps(self, task: int = 0) -> int:
        """Return how many steps were computed, including repeated ones."""
        file = self.folder / f"logs/steps-{task}"
        return file.read_bytes().count(b"\n") // 2 if file.exists() else 0

    def bits(self, run: str) -> str:
        """Return the parameters of a run that is done, as text."""
        assert json.loads((self.folder / run / "result.json").read_bytes())["status"] == "done"
        with np.load(self.folder / run / "theta.npz") as theta:
            return str({name: theta[name].tolist() for name in theta})
