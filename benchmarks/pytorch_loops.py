"""One of the two processes of `benchmarks.pytorch`: `pytorch_loops.py FOLDER MODEL:WAY:STEPS ...`.

WAY is `ddp`, or the number of shards for `join`. Both ways train the same model with the same optimizer and the same
number of examples in a step. They take turns in the same processes, so that both meet the same load.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

#: Number of steps that are not timed.
WARM_UP = 4

#: The examples in a step, of both processes together.
BATCH = 64


def project(name: str, rows: int) -> tuple[Any, Any]:
    """Return a model and random data for it."""
    torch.manual_seed(0)
    if name == "convolutions":
        sizes = [(3, 32), (32, 64), (64, 128)]
        blocks = [(nn.Conv2d(a, b, 3, padding=1), nn.BatchNorm2d(b), nn.ReLU(), nn.MaxPool2d(2)) for a, b in sizes]
        layers = [*(layer for block in blocks for layer in block), nn.Flatten(), nn.Linear(2048, 10)]
        inputs = torch.randn(rows, 3, 32, 32)
    elif name == "transformer":
        encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 4, 512, batch_first=True), 4)
        layers = [nn.Embedding(2000, 128), encoder, nn.Flatten(), nn.Linear(32 * 128, 10)]
        inputs = torch.randint(2000, (rows, 32))
    else:
        width = {"small": 128, "wide": 2048}[name]
        layers = [*(layer for _ in range(6) for layer in (nn.Linear(width, width), nn.ReLU())), nn.Linear(width, 10)]
        inputs = torch.randn(rows, width)
    return nn.Sequential(*layers), TensorDataset(inputs, torch.randint(10, (rows,)))


def with_ddp(model: Any, data: Any) -> Iterator[int]:
    """Train, and yield this process's examples after each step."""
    wrapped, optimizer = DistributedDataParallel(model), torch.optim.AdamW(model.parameters())
    for x, y in DataLoader(data, BATCH // 2, sampler=DistributedSampler(data)):
        cross_entropy(wrapped(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield len(y)


def with_join(model: Any, data: Any, shards: int, name: str) -> Iterator[int]:
    """Train, and yield this process's examples after each step."""
    from paramserver.torch import join

    optimizer = torch.optim.AdamW(model.parameters())
    distributed.barrier()
    for step in join(model, optimizer, shards=shards, name=name).steps(DataLoader(data, BATCH, shuffle=True)):
        rows = 0
        for x, y in step:
            step.backward(cross_entropy(model(x), y))
            rows += len(y)
        optimizer.step()
        optimizer.zero_grad()
        yield rows


def main() -> None:
    """Do the turns, and write each process's examples per second to `FOLDER/speeds-RANK.json`."""
    folder, rank = Path(sys.argv[1]).absolute(), int(os.environ.get("FIRST_RANK", "0")) + int(os.environ["LOCAL_RANK"])
    distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    speeds = []
    for number, turn in enumerate(sys.argv[2:]):
        name, way, steps = turn.split(":")
        model, data = project(name, BATCH * (WARM_UP + int(steps)))
        loop = with_ddp(model, data) if way == "ddp" else with_join(model, data, int(way), f"turn {number}")
        # A process that joins late has fewer steps, so they are counted from the end.
        first, *timed = [(time.perf_counter(), rows) for rows in loop][-int(steps) - 1 :]
        speeds.append(sum(rows for _, rows in timed) / (timed[-1][0] - first[0]) if len(timed) == int(steps) else None)
        distributed.barrier()
    (folder / f"speeds-{rank}.json").write_text(json.dumps(speeds), encoding="utf-8")
    # An ordinary end aborts now and then, because a thread of PyTorch still runs.
    os._exit(0)


if __name__ == "__main__":
    main()
