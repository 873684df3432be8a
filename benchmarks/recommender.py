"""Compares the processor time of a recommender's step with TorchRec's: `make recommender OPTIONS=--help`.

Two single-threaded ranks divide each batch. Rows learn with Adagrad, and the rest with Adam. Our loop is the plain one,
without `prefetch`. The contestants take turns of a few steps, so that a changing load affects them alike.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from importlib.metadata import version
from multiprocessing.connection import Connection
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import psutil
import torch
from torch import distributed, nn

import paramserver as ps
import paramserver.torch
from benchmarks.page import ROOT, count, environment, number, table, write_between
from benchmarks.torch_models import Dlrm, Factorisation, Recommender
from benchmarks.usage import processor_s
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.transport import shared_memory

RANKS = 2
DENSE_RATE = 0.001
ROW_RATE = 0.05
#: Turns that are not timed. A server compiles its loops during them.
WARM_UP_TURNS = 4
#: The batches repeat after this many steps.
BATCHES = 40


class Shape(NamedTuple):
    """A model and its batches."""

    model: str
    width: int
    batch: int

    @property
    def turn(self) -> int:
        """The steps of a turn."""
        return 30 if self.model == "factorisation" or self.batch < 1000 else 5

    def build(self) -> Recommender:
        """Return the model."""
        torch.manual_seed(0)
        if self.model == "factorisation":
            return Factorisation([200_000, 50_000], self.width)
        return Dlrm(np.geomspace(10, 100_000, 26).astype(int).tolist(), self.width, 128)


SHAPES = [
    *(Shape("DLRM", width, batch) for batch in (512, 4096) for width in (16, 64)),
    Shape("factorisation", 64, 8192),
]


class Way(NamedTuple):
    """How a contestant trains."""

    #: 0 for TorchRec.
    servers: int
    mode: str = "sync"
    shares_memory: bool = True


WAYS = {
    "TorchRec, ms": Way(0),
    "ratio, one server": Way(1),
    "two servers": Way(2),
    "one, without shared memory": Way(1, shares_memory=False),
    "one, in `async`": Way(1, "async"),
}


def our_steps(
    way: Way, model: Recommender, batches: Sequence[Any], rank: int, address: str, steps: int
) -> Iterator[None]:
    """Train with `connect`, and yield before each step."""
    shared_memory.AVAILABLE = way.shares_memory
    groups = [{"tensors": ["tables.*"], "name": "adagrad", "learning_rate": ROW_RATE}]
    settings: dict[str, Any] = {"optimizer": "adam", "learning_rate": DENSE_RATE, "groups": groups, "steps": steps}
    settings["mode"] = way.mode
    with paramserver.torch.connect(model, address=address, name="job", rank=rank, workers=RANKS, **settings) as run:
        for step in run.steps():
            yield
            loss = model(*batches[step % BATCHES])
            loss.backward()
            run.push(loss)


def torchrec_steps(model: Recommender, batches: Sequence[Any], rank: int, address: str, steps: int) -> Iterator[None]:
    """Train with `DistributedModelParallel` and its fused Adagrad, and yield before each step."""
    import torchrec
    from torch.distributed.optim import _apply_optimizer_in_backward

    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    distributed.init_process_group("gloo", address, world_size=RANKS, rank=rank)
    names = [f"table{number}" for number in range(len(model.tables))]
    configs = [
        torchrec.EmbeddingBagConfig(*each.weight.shape, name, feature_names=[name])
        for name, each in zip(names, model.tables, strict=True)
    ]
    lengths = torch.tensor(model.bags, dtype=torch.int32).repeat_interleave(len(batches[0][0]))
    model.tables = nn.ModuleList([torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))])

    def look_up(ids: torch.Tensor) -> torch.Tensor:
        values = torch.cat([each.ravel() for each in ids.split(model.bags, 1)])
        rows = model.tables[0](torchrec.KeyedJaggedTensor(names, values, lengths=lengths))
        return rows.values().reshape(len(ids), len(names), -1)

    model.look_up = look_up  # type: ignore[method-assign]
    _apply_optimizer_in_backward(torch.optim.Adagrad, model.tables.parameters(), {"lr": ROW_RATE})
    optimizer = torch.optim.Adam([each for each in model.parameters() if not each.is_meta], DENSE_RATE)
    sharded = torchrec.distributed.DistributedModelParallel(model, device=torch.device("cpu"))
    for step in range(steps):
        yield
        sharded(*batches[step % BATCHES]).backward()
        optimizer.step()
        optimizer.zero_grad()


def run_rank(shape: Shape, way: Way, rank: int, address: str, turns: int, pipe: Connection) -> None:
    """Train, and wait for the benchmark after each turn."""
    torch.set_num_threads(1)
    model = shape.build()
    batches = [[each.chunk(RANKS)[rank].clone() for each in model.batch(step, shape.batch)] for step in range(BATCHES)]
    steps = partial(our_steps, way) if way.servers else torchrec_steps
    for step, _ in enumerate(steps(model, batches, rank, address, turns * shape.turn + 1)):
        if step % shape.turn == 0:
            pipe.send(None)
            pipe.recv()


class Contestant:
    """Two ranks, and their servers."""

    def __init__(self, shape: Shape, way: Way, turns: int, stack: ExitStack) -> None:
        self._turn = shape.turn
        before = set(psutil.Process().children(recursive=True))
        if way.servers:
            address = stack.enter_context(ps.LocalCluster(workers=0, servers=way.servers)).address
        else:
            address = f"file://{stack.enter_context(TemporaryFolder())}/gloo"
        self._pipes = []
        for rank in range(RANKS):
            ours, theirs = multiprocessing.Pipe()
            process = multiprocessing.get_context("spawn").Process(
                target=run_rank, args=(shape, way, rank, address, turns, theirs)
            )
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            self._pipes.append(ours)
        self._wait()
        self._pids = [each.pid for each in set(psutil.Process().children(recursive=True)) - before]

    def _wait(self) -> None:
        for pipe in self._pipes:
            pipe.recv()

    def take_turn(self) -> float:
        """Return the milliseconds of processor time of a step, summed over all processes."""
        before = sum(map(processor_s, self._pids))
        for pipe in self._pipes:
            pipe.send(None)
        self._wait()
        return 1000 * (sum(map(processor_s, self._pids)) - before) / self._turn


def measure(shape: Shape, turns: int) -> list[str]:
    """Return a row of the table."""
    with ExitStack() as stack:
        contestants = [Contestant(shape, way, WARM_UP_TURNS + turns, stack) for way in WAYS.values()]
        for _ in range(WARM_UP_TURNS):
            for each in contestants:
                each.take_turn()
            time.sleep(1)
        times_ms = np.array([[each.take_turn() for each in contestants] for _ in range(turns)])
    ratios = (times_ms[:, 1:] / times_ms[:, :1]).T
    cells = [f"{median(each):.2f} ({each.min():.2f} to {each.max():.2f})" for each in ratios]
    return [f"{shape.model}, {shape.width}, {shape.batch:,}", number(median(times_ms[:, 0])), *cells]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=count, default=7, help="timed turns of each contestant")
    parser.add_argument("--write", action="store_true", help="write the table into docs/performance.md")
    options = parser.parse_args()
    footer = f"PyTorch {torch.__version__}, TorchRec {version('torchrec')}; {environment()}"
    head = ["model, width, batch", *WAYS]
    lines = [*table(head, [measure(shape, options.turns) for shape in SHAPES]), "", footer]
    print(*lines, sep="\n")
    if options.write:
        write_between(ROOT / "docs/performance.md", "torchrec", lines)


if __name__ == "__main__":
    main()
