"""One process of `benchmarks.pytorch`: `pytorch_loops.py FOLDER SETTINGS WAY...`, where a way is `ddp` or `join`.

Both ways train the same model with the same optimizer and the same number of examples in a step. They take turns in the
same processes, so that both meet the same load. The end of each step goes to `FOLDER/steps-RANK.txt`.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import distributed, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

#: The examples of each process in a step, and the layers of the model that sleeps.
ROWS, LAYERS = 32, 16


class Sleep(torch.autograd.Function):  # type: ignore[misc, unused-ignore]
    """Sleeps as a process does while its GPU works: a third of the time forwards, and two thirds backwards."""

    @staticmethod
    def forward(context: Any, x: Any, weight: Any, seconds: float) -> Any:
        """Sleep."""
        context.seconds = seconds * len(x) / ROWS
        time.sleep(context.seconds / 3)
        context.save_for_backward(x, weight)
        return x + weight[0]

    @staticmethod
    def backward(context: Any, gradient: Any) -> Any:
        """Sleep, and return a gradient that depends on the examples."""
        x, weight = context.saved_tensors
        time.sleep(2 * context.seconds / 3)
        return gradient, weight.detach() * x.mean(), None


class Sleeper(nn.Module):  # type: ignore[misc, unused-ignore]
    """A layer that needs no core, so that many machines fit on one host."""

    def __init__(self, size: int, seconds: float) -> None:
        super().__init__()
        self.weight, self.seconds = nn.Parameter(torch.randn(size) / 100), seconds

    def forward(self, x: Any) -> Any:
        """Sleep."""
        return Sleep.apply(x, self.weight, self.seconds)


def project(settings: Any, rows: int, slowness: float) -> tuple[Any, Any, Any]:
    """Return a model, its optimizer and random data."""
    torch.manual_seed(0)
    if (name := settings.model) == "sleeper":
        layers = [Sleeper(settings.size // LAYERS, slowness * settings.compute_s / LAYERS) for _ in range(LAYERS)]
        inputs = torch.rand(rows, 10)
    elif name == "convolutions":
        sizes = [(3, 32), (32, 64), (64, 128)]
        blocks = [(nn.Conv2d(a, b, 3, padding=1), nn.BatchNorm2d(b), nn.ReLU(), nn.MaxPool2d(2)) for a, b in sizes]
        layers = [*(layer for block in blocks for layer in block), nn.Flatten(), nn.Linear(2048, 10)]
        inputs = torch.randn(rows, 3, 32, 32)
    elif name == "transformer":
        encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 4, 512, batch_first=True), 4)
        layers = [nn.Embedding(settings.size, 128), encoder, nn.Flatten(), nn.Linear(32 * 128, 10)]
        inputs = torch.randint(settings.size, (rows, 32))
    else:
        width = settings.size
        layers = [*(layer for _ in range(6) for layer in (nn.Linear(width, width), nn.ReLU())), nn.Linear(width, 10)]
        inputs = torch.randn(rows, width)
    model, kind = nn.Sequential(*layers), torch.optim.SGD if name == "sleeper" else torch.optim.AdamW
    return model, kind(model.parameters(), lr=1e-3), TensorDataset(inputs, torch.randint(10, (rows,)))


def with_ddp(settings: Any, model: Any, optimizer: Any, data: Any) -> Iterator[tuple[int, int]]:
    """Train, and yield the number of each step with the parts that this process has computed."""
    # Within a machine, small buckets only cost time.
    bucket_mb = (
        min(25, sum(p.nbytes for p in model.parameters()) / settings.buckets / 2**20) if settings.machines > 1 else None
    )
    wrapped = DistributedDataParallel(model, bucket_cap_mb=bucket_mb)
    for number, (x, y) in enumerate(DataLoader(data, ROWS, sampler=DistributedSampler(data))):
        cross_entropy(wrapped(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield number, 1


def with_join(settings: Any, model: Any, optimizer: Any, data: Any) -> Iterator[tuple[int, int]]:
    """Train, and yield the number of each step with the parts that this process has computed."""
    from paramserver.torch import join

    world = settings.machines * settings.processes
    run = join(model, optimizer, **({"shards": world} | settings.join))
    for step in run.steps(DataLoader(data, world * ROWS, shuffle=True)):
        for x, y in step:
            step.backward(cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        yield step.number, len(run._loop.inner.computed_parts)


def main() -> None:
    """Do the turns."""
    folder, settings, ways = Path(sys.argv[1]), SimpleNamespace(**json.loads(sys.argv[2])), sys.argv[3:]
    machine, world = int(os.environ.get("MACHINE", "0")), settings.machines * settings.processes
    rank = machine * settings.processes + int(os.environ["PARAMSERVER_LOCAL_RANK"])
    if "ddp" in ways:
        distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=world)
    with (folder / f"steps-{rank}.txt").open("a", encoding="utf-8", buffering=1) as file:
        for turn, way in enumerate(ways):
            slowness = settings.last_slowness if machine == settings.machines - 1 else 1
            objects = project(settings, world * ROWS * settings.steps, slowness)
            for number, parts in (with_ddp if way == "ddp" else with_join)(settings, *objects):
                print(turn, number, parts, os.getpid(), time.time(), file=file)
            if "ddp" in ways:
                distributed.barrier()
    # An ordinary end aborts now and then, because a thread of PyTorch still runs.
    os._exit(0)


if __name__ == "__main__":
    main()
