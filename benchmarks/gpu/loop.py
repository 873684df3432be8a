"""Trains one model in one way, and prints the median seconds of a step: `loop.py MODEL WAY DEVICE`. See `__main__`."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from statistics import median
from typing import Any

import numpy as np
import torch

import paramserver.torch
from benchmarks.torch_models import Dlrm, Transformer

#: The first third is not timed.
STEPS = 30
DENSE_RATE = 0.0003
ROW_RATE = 0.05
#: The rows of a batch, by model.
BATCHES = {"dlrm": 8192, "small_dlrm": 4096, "transformer": 16}


def build(name: str, tables_device: str) -> Any:
    """Return a model whose dense layers are on the CPU."""
    torch.manual_seed(0)
    if name == "transformer":
        return Transformer(words=18_432, length=1024, width=768, layers=12)
    if name == "small_dlrm":
        return Dlrm(np.geomspace(10, 100_000, 26).astype(int).tolist(), 64, 128)
    return Dlrm(26 * [1_500_000], 64, 512, tables_device)


def loss_of(model: Any, batch: Any, device: str) -> Any:
    """Return the loss after computing its gradient. The transformer computes in bfloat16."""
    with torch.autocast(device, torch.bfloat16, enabled=isinstance(model, Transformer)):
        loss = model(*batch)
    loss.backward()
    return loss


def plain_steps(name: str, way: str, device: str) -> Iterator[float]:
    """Yield the loss of each step of a loop with `torch.optim`. In the way `hybrid`, its tables are in main memory."""
    # Drawing 10 GB takes much longer on the CPU.
    model = build(name, device).to(device)
    tables = getattr(model, "tables", torch.nn.ModuleList())
    if way == "hybrid":
        tables.cpu()
    dense = [each for path, each in model.named_parameters() if not path.startswith("tables.")]
    optimizers = [torch.optim.AdamW(dense, DENSE_RATE, fused=True)]
    if tables:
        optimizers.append(torch.optim.Adagrad(tables.parameters(), ROW_RATE))
    torch.sparse.check_sparse_tensor_invariants.disable()
    for ids, *others in [model.batch(step, BATCHES[name]) for step in range(STEPS)]:
        loss = loss_of(model, (ids if way == "hybrid" else ids.to(device), *others), device)
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()
        yield loss.item()


def our_steps(name: str, way: str, device: str) -> Iterator[float]:
    """Yield rank 0's loss in each step of a loop with `connect`. In the way `fastest`, it is not deterministic."""
    model = build(name, "meta")
    rows = {"tensors": ["tables.*"], "name": "adagrad", "learning_rate": ROW_RATE, "weight_decay": 0.0}
    settings: dict[str, Any] = {"optimizer": "adamw", "learning_rate": DENSE_RATE, "steps": STEPS + 1}
    settings["groups"] = [rows] if isinstance(model, Dlrm) else []
    whole = [model.batch(step, BATCHES[name]) for step in range(STEPS + 1)]
    with paramserver.torch.connect(model, device=device, deterministic=way != "fastest", **settings) as run:
        for step in run.steps():
            loss = loss_of(model, [each.chunk(run.workers)[run.rank] for each in whole[step]], device)
            run.push(loss)
            # The last push also waits for the result to be saved.
            if run.rank == 0 and step < STEPS:
                yield loss.item()


def main() -> None:
    """Print `result SECONDS LOSS`."""
    name, way, device = sys.argv[1:]
    steps = plain_steps if way in ("plain", "hybrid") else our_steps
    ends = [(time.perf_counter(), loss) for loss in steps(name, way, device)][STEPS // 3 :]
    if ends:
        print("result", median(later[0] - earlier[0] for earlier, later in pairwise(ends)), ends[-1][1])


if __name__ == "__main__":
    main()
