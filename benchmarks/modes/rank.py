"""The loop of one rank."""

from __future__ import annotations

import time
from pathlib import Path
from threading import Barrier
from typing import Any

import torch
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch
from benchmarks.modes.problems import problems

#: How many times as long as the fastest rank the slowest one takes.
SLOWNESS = 4
#: The fastest rank's step takes this long for each rank of the job, so that two cores suffice.
STEP_S_PER_RANK = 0.002


def train(
    address: str, movielens: Path, title: str, mode: str, seed: int, workers: int, start: Barrier, rank: int
) -> float:
    """Run one rank's loop, and return the held-out score of the result."""
    problem = problems(movielens)[title]
    torch.manual_seed(seed)
    model = problem.model()
    loader = DataLoader(TensorDataset(*problem.training), problem.batch, shuffle=True)
    step_s = 0.0 if mode == "sync" else STEP_S_PER_RANK * workers * SLOWNESS ** (rank / (workers - 1))
    place: dict[str, Any] = {"name": f"{title[:4]}-{mode}-{seed}-{workers}", "workers": workers, "rank": rank}
    start.wait()
    with paramserver.torch.connect(
        model, loader, epochs=problem.epochs, address=address, mode=mode, **place, **problem.settings
    ) as run:
        for _ in run.epochs():
            for inputs, labels in run.batches():
                due = time.monotonic() + step_s
                loss = problem.loss(model(inputs), labels)
                loss.backward()
                time.sleep(max(0.0, due - time.monotonic()))
                run.push(loss)
    inputs, labels = problem.held_out
    with torch.no_grad():
        return float(problem.score(model.eval()(inputs), labels))
