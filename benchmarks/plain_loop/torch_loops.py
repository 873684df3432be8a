"""Trains a PyTorch perceptron with Adam: `torch_loops.py WAY BATCH STEPS FILE`.

BATCH is the number of examples in a step of all processes together. FILE gets the mean seconds of a step, without the
first fifth of the steps.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset

ROWS = 16_384
LEARNING_RATE = 1e-4

torch.manual_seed(0)
X = torch.randn(ROWS, 784)
Y = torch.randint(10, (ROWS,))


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
    """Train alone with a `DataLoader`, as the loop with `connect` does."""
    return plain_loop(model, new_loader(batch_size, steps))


def with_connect(model: Any, batch_size: int, steps: int) -> Iterator[float]:
    """Train as one of the ranks of `paramserver launch`."""
    from paramserver.torch import connect

    with connect(model, new_loader(batch_size, steps), epochs=1, optimizer="adam", learning_rate=LEARNING_RATE) as run:
        for _ in run.epochs():
            for x, y in run.batches():
                loss = cross_entropy(model(x), y)
                loss.backward()
                run.push(loss)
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
    "connect": with_connect,
    "module": as_module,
    "two-shards": partial(as_module, shards=2),
}


def main() -> None:
    """Train, and append this process's figure to the file."""
    way, batch_size, steps, name = sys.argv[1:]
    model = nn.Sequential(nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 10))
    times = [*WAYS[way](model, int(batch_size), int(steps))]
    with Path(name).open("a", encoding="utf-8") as file:
        print(np.diff(times[len(times) // 5 :]).mean(), file=file)


if __name__ == "__main__":
    main()
