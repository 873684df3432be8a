"""What is measured: the parameters on the servers, and the steps of the workers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product
from typing import NamedTuple

LEARNING_RATE = 0.01
#: AdaGrad adds this to the root of its accumulator.
EPSILON = 1e-10

_MILLION = 10**6


@dataclass(frozen=True)
class Setup:
    """The servers hold `size` dense values in `tensors` tensors. With `dim`, each tensor is a table of `size` rows."""

    #: One of dense, rows, latency and workers.
    section: str
    size: int
    mode: str = "sync"
    tensors: int = 1
    dim: int = 0
    optimizer: str = "sgd"
    servers: int = 1
    workers: int = 2
    #: If it is not 0, each server has a machine of its own, and all machines are this far apart.
    round_trip_ms: int = 0

    def __str__(self) -> str:
        shape = (
            f"{_short(self.size)}x{self.dim} {self.optimizer}" if self.dim else f"{_short(self.size)}/{self.tensors}"
        )
        if self.dim and self.tensors > 1:
            shape = f"{self.tensors}x{shape}"
        return f"{self.section} {shape} {self.mode} {self.servers}s {self.workers}w"


@dataclass(frozen=True)
class Load:
    """What each worker does in one timing. After a push, it sleeps for `overlap_ms` to simulate other work."""

    steps: int
    keys: int = 0
    #: One of zipf, uniform, sorted and new.
    distribution: str = ""
    overlap_ms: int = 0

    def __str__(self) -> str:
        keys = f" {_short(self.keys)} {self.distribution}" if self.keys else ""
        return keys + (" overlap" if self.overlap_ms else "")


class Comparison(NamedTuple):
    """Loads that run one after the other on the same servers, and the systems of paramserver that run them."""

    setup: Setup
    loads: list[Load]
    systems: list[str]


def comparisons(quick: bool) -> list[Comparison]:
    """Return all comparisons, or a selection."""
    return [*_dense(quick), *_rows(quick), *_latency(quick), *_workers(quick)]


def _dense(quick: bool) -> Iterator[Comparison]:
    steps_by_size = {1000: 100, _MILLION: 15, 10 * _MILLION: 3}
    for size, tensors, mode in product(steps_by_size, (1, 200), ("sync", "async")):
        is_selected = (tensors, mode) == (1, "sync") or (size == _MILLION and (tensors, mode) != (200, "async"))
        if is_selected or not quick:
            steps = steps_by_size[size] if tensors == 1 else min(steps_by_size[size], 5)
            unary = ["unary"] if size <= _MILLION and mode == "sync" else []
            yield Comparison(Setup("dense", size, mode, tensors), [Load(steps)], ["shm", "tcp", "enc", *unary])


def _rows(quick: bool) -> Iterator[Comparison]:
    steps_by_keys = {1000: 30, 10_000: 8, 100_000: 2}
    distributions = "zipf", "uniform", "sorted", "new"
    every = [Load(steps, keys, each) for each in distributions for keys, steps in steps_by_keys.items()]
    some = [load for load in every if load.keys == 10_000 or load.distribution == "zipf"]
    few = [load for load in every if load.keys == 10_000 and load.distribution in ("zipf", "sorted")]
    table = Setup("rows", _MILLION, dim=16)
    yield Comparison(table, some if quick else every, ["tcp", "enc"])
    yield Comparison(replace(table, dim=64, optimizer="adagrad"), some if quick else every, ["tcp", "enc"])
    yield Comparison(replace(table, dim=64, mode="async"), few if quick else some, ["tcp"])
    yield Comparison(replace(table, servers=2), few, ["tcp"])
    yield Comparison(replace(table, size=50_000, tensors=26), [Load(3, 1000, "zipf")], ["tcp"])
    if not quick:
        yield Comparison(replace(table, servers=4), few, ["tcp"])
        large = replace(table, size=5 * _MILLION, optimizer="adagrad", mode="async")
        yield Comparison(large, some, ["shm", "tcp", "enc"])


def _latency(quick: bool) -> Iterator[Comparison]:
    rows = [Load(8, 100, "sorted")]
    for mode, servers in product(("sync", "async"), (1, 2)):
        far = Setup("latency", 1000, mode, servers=servers, round_trip_ms=200)
        dense = [Load(8)] if quick else [Load(8), Load(8, overlap_ms=200)]
        yield Comparison(far, dense, ["enc", "unary"] if servers == 1 and not quick else ["enc"])
        yield Comparison(replace(far, dim=4), rows, ["enc"])
    # The total number of keys is about the same as above. With more, congestion control would add to the time.
    yield Comparison(Setup("latency", 1000, tensors=26, dim=4, round_trip_ms=200), [Load(8, 4, "sorted")], ["enc"])


def _workers(quick: bool) -> Iterator[Comparison]:
    for workers, mode in [(16, "sync")] if quick else product((2, 16, 64), ("sync", "async")):
        yield Comparison(Setup("workers", 1000, mode, workers=workers), [Load(200)], ["tcp", "enc", "unary"])


def _short(number: int) -> str:
    if number >= _MILLION:
        return f"{number // _MILLION}M"
    return f"{number // 1000}k" if number >= 1000 else str(number)
