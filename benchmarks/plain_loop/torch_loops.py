"""Trains a PyTorch model with Adam: `torch_loops.py WAY perceptron|transformer BATCH STEPS FILE`.

BATCH is the number of examples in a step of all processes together. FILE gets the mean seconds of a step, without the
first fifth of the steps.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import distributed, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset

ROWS = 16_384
LEARNING_RATE = 1e-4

torch.manual_seed(0)
X = torch.randn(ROWS, 784)
Y = torch.randint(10, (ROWS,))


def new_model(name: str) -> Any:
    """Return a perceptron with one hidden layer, or a transformer with two layers that reads 28 tokens."""
    if name == "perceptron":
        return nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10))
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 4, 512, batch_first=True), 2)
    return nn.Sequential(nn.Unflatten(1, (28, 28)), nn.Linear(28, 128), encoder, nn.Flatten(), nn.Linear(28 * 128, 10))


def new_loader(batch_size: int, steps: int) -> Any:
    """Return a loader whose one epoch has this many steps."""
    rows = torch.randint(ROWS, (batch_size * steps,)).tolist()
    return DataLoader(Subset(TensorDataset(X, Y), rows), batch_size)


def plain_loop(model: Any, batches: Iterable[Any]) -> Iterator[float]:
    """Train, and yield the time after each step, as all ways do."""
    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE)
    for x, y in batches:
        cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        yield time.perf_counter()


def with_tensors(model: Any, batch_size: int, steps: int) -> Iterable[float]:
    """Train alone, and index the tensors directly, as `ps.train` does."""
    return plain_loop(model, ((X[rows], Y[rows]) for rows in torch.randint(ROWS, (steps, batch_size))))


def with_loader(model: Any, batch_size: int, steps: int) -> Iterable[float]:
    """Train alone with a `DataLoader`, as a script does."""
    return plain_loop(model, new_loader(batch_size, steps))


def without_exchange(model: Any, batch_size: int, steps: int) -> Iterable[float]:
    """Train on half of each batch, beside another such process. This shows the best that two cores can do."""
    _meet_other_process()
    return plain_loop(model, new_loader(batch_size // 2, steps))


def with_ddp(model: Any, batch_size: int, steps: int) -> Iterator[float]:
    """Train as one of two processes of `DistributedDataParallel`."""
    _meet_other_process()
    yield from plain_loop(nn.parallel.DistributedDataParallel(model), new_loader(batch_size // 2, steps))
    distributed.barrier()


def _meet_other_process() -> None:
    store = Path("store").absolute().as_uri()
    distributed.init_process_group("gloo", init_method=store, rank=int(os.environ["DDP_RANK"]), world_size=2)


def as_script(model: Any, batch_size: int, steps: int) -> Iterator[float]:
    """Train as one of the processes of `paramserver launch`."""
    from paramserver.torch import join

    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE)
    for step in join(model, optimizer).steps(new_loader(batch_size, steps)):
        for x, y in step:
            step.backward(cross_entropy(model(x), y))
        optimizer.step()
        optimizer.zero_grad()
        yield time.perf_counter()


def as_module(model: Any, batch_size: int, steps: int, **settings: Any) -> Iterable[float]:
    """Train with `ps.train` on two workers."""
    import paramserver as ps

    settings |= {"optimizer": "adam", "learning_rate": LEARNING_RATE, "batch_size": batch_size, "steps": steps}
    history = ps.train(model, (X, Y), loss=nn.CrossEntropyLoss(), workers=2, **settings).history
    # The history may leave out steps.
    return [*np.interp(range(1, steps + 1), [each.step for each in history], [each.seconds for each in history])]


WAYS: dict[str, Callable[[Any, int, int], Iterable[float]]] = {
    "tensors": with_tensors,
    "loader": with_loader,
    "no-exchange": without_exchange,
    "ddp": with_ddp,
    "script": as_script,
    "module": as_module,
    "two-shards": partial(as_module, shards=2),
}


def main() -> None:
    """Train, and append this process's figure to the file."""
    way, model, batch_size, steps, name = sys.argv[1:]
    times = [*WAYS[way](new_model(model), int(batch_size), int(steps))]
    with Path(name).open("a", encoding="utf-8") as file:
        print(np.diff(times[len(times) // 5 :]).mean(), file=file)
    if way in ("ddp", "no-exchange"):
        # A normal exit sometimes crashes, because a thread of PyTorch is still running.
        os._exit(0)


if __name__ == "__main__":
    main()
