"""A worker process of either system: `python -m benchmarks.kvstore.process SYSTEM SETUP ADDRESS RANK`.

Each line of input is a command in JSON, and gets one line of output. A `Load` prepares the steps, "run" takes them, and
"result" returns the sum of the result's magnitudes and its hash.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from benchmarks.kvstore.plan import Load, Setup

Array = NDArray[Any]


class Worker(Protocol):
    """A worker that computes nothing. Its dense gradient is θ itself."""

    def dense_step(self, load: Load) -> None:
        """Pull θ, push it, `pause`, and wait for the next step."""

    def rows_step(self, load: Load, keys: Array, gradient: Array) -> None:
        """Pull the rows of these keys from every table, and push a gradient for them."""

    def finish(self) -> None:
        """Wait until all steps are complete."""

    def result(self, keys: Array | None) -> Array:
        """Return the first tensor, or the rows of sorted keys in the first table."""


def first_theta(setup: Setup) -> dict[str, Array]:
    """Return the dense tensors with which both systems start."""
    return {f"w{number}": np.ones(setup.size // setup.tensors, np.float32) for number in range(setup.tensors)}


def pause(load: Load) -> None:
    """Sleep to simulate work after a push."""
    if load.overlap_ms:
        time.sleep(load.overlap_ms / 1000)


def draw_keys(setup: Setup, load: Load, rng: np.random.Generator, can_add_keys: bool) -> Array:
    """Return the keys of one step."""
    if load.distribution == "zipf":
        # The chance of a key is inversely proportional to its rank. The factor scatters the frequent keys.
        return (setup.size ** rng.random(load.keys)).astype(np.int64) * 2_654_435_761 % setup.size
    if load.distribution == "sorted":
        return np.sort(rng.integers(setup.size - load.keys, size=load.keys)) + np.arange(load.keys)
    return rng.integers(2**62 if load.distribution == "new" and can_add_keys else setup.size, size=load.keys)


def _start_worker(system: str, setup: Setup, address: str, rank: int) -> Worker:
    # Each environment can import only one of the two modules.
    if system == "mxnet":
        from benchmarks.peers.mxnet_kvstore import MxnetWorker

        return MxnetWorker(setup)
    from benchmarks.kvstore.workers import ConnectWorker, UnaryWorker

    return UnaryWorker(setup, address, rank) if system == "unary" else ConnectWorker(system, setup, address, rank)


def main(system: str, setup: Setup, address: str, rank: int) -> None:
    """Join the servers, and carry out commands until the input ends."""
    worker = _start_worker(system, setup, address, rank)
    rng = np.random.default_rng(rank)
    load = Load(0)
    batches: list[Array] = []
    gradient: Array = np.empty(0)
    print("null", flush=True)
    for command in map(json.loads, sys.stdin):
        answer = None
        if command == "run":
            for keys in batches:
                if setup.dim:
                    worker.rows_step(load, keys, gradient)
                else:
                    worker.dense_step(load)
            worker.finish()
        elif command == "result":
            values = worker.result(np.unique(batches[0]) if setup.dim else None)
            answer = float(np.abs(values).sum(dtype=np.float64)), hashlib.sha256(values.tobytes()).hexdigest()[:6]
        else:
            load = Load(**command)
            batches = [draw_keys(setup, load, rng, system != "mxnet") for _ in range(load.steps)]
            gradient = rng.random((load.keys, setup.dim), np.float32)
        print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main(sys.argv[1], Setup(**json.loads(sys.argv[2])), sys.argv[3], int(sys.argv[4]))
