"""Runs the commands of Docker and Kubernetes, and provides a slow model and a PyTorch loop for them to train."""

from __future__ import annotations

import os
import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parents[2]

#: Long enough for Kubernetes to pull an image, or to pause before it replaces a pod.
DEADLINE_S = 600

#: Slow until the file `marker` exists, so that a job does not end before its interruption. Pauses change no result.
SLOW_MODEL = """
import os
import time

from paramserver.tabular.models.linear import LogisticRegression

class Slow(LogisticRegression):
    def loss_and_grad(self, params, batch):
        if not os.path.exists({marker!r}):
            time.sleep(0.5)
        return super().loss_and_grad(params, batch)
"""

#: A program. Rank 0 prints the hash of the trained model.
PYTORCH_LOOP = """
import hashlib

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch

torch.manual_seed(0)
rows = torch.randn(640, 8)
loader = DataLoader(TensorDataset(rows, (rows[:, 0] > 0).long()), batch_size=64, shuffle=True)
model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 2))
with paramserver.torch.connect(model, loader, epochs=5, optimizer="adamw", learning_rate=0.01) as run:
    for epoch in run.epochs():
        for x, y in run.batches():
            nn.functional.cross_entropy(model(x), y).backward()
            run.push()
if run.rank == 0:
    torch.save(model.state_dict(), "model.pt")
    print("model", hashlib.sha256(b"".join(each.numpy().tobytes() for each in model.state_dict().values())).hexdigest())
"""


def printed_hash(output: str) -> str:
    """Return the hash that `PYTORCH_LOOP` has printed."""
    (digest,) = re.findall(r"^model (\w{64})$", output, re.MULTILINE)
    return str(digest)


class Shell:
    """Runs command lines in a folder, with further environment variables."""

    def __init__(self, folder: Path, **variables: str) -> None:
        self.folder = folder
        self.environment = {name: value for name, value in os.environ.items() if name != "PARAMSERVER_KEY"} | variables

    def start(self, command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            ["bash", "-ec", command],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, command: str, status: int | None = 0) -> str:
        """Return the output of a command, which must exit with `status` unless that is None."""
        with self.start(command) as process:
            try:
                output, _ = process.communicate()
            finally:
                process.kill()
        assert status in (None, process.returncode), f"{command}\n{output}"
        return output


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, f"still waiting until {what}"
        time.sleep(1)
