"""A program that pushes random integers, and records which pushes have returned.

Usage: python accounting_loop.py ADDRESSES NAME JOURNAL, where NAME is `w` and the rank. Like `accounting_worker.py`,
but uses `ps.connect`, so it works with any number of servers and with shared memory. It creates the job itself.
"""

from __future__ import annotations

import os
import random
import sys
from pathlib import Path

import numpy as np

import paramserver as ps
from tests.support.processes.accounting_worker import SHARDS, STEPS, Journal
from tests.support.processes.gate import Gate


def main(addresses: str, name: str, path: str) -> None:
    """Work until the job is over."""
    journal, chance, rank = Journal(path), random.Random(os.urandom(8)), int(name.removeprefix("w"))
    with ps.connect(
        addresses,
        "sums",
        init={"sum": np.zeros(SHARDS * STEPS)},
        workers=SHARDS,
        rank=rank,
        steps=STEPS,
        finished_ok=True,
        mode="async",
        reduce="sum",
        learning_rate=1.0,
        durability="log",
        snapshot_every_s=0.5,
    ) as server:
        for step in server.steps():
            Gate(Path()).wait(step)
            value = chance.randrange(1, 2**40)
            gradient = np.zeros(SHARDS * STEPS)
            gradient[rank * STEPS + step] = value
            journal.write("sent", rank, step, value)
            server.push({"sum": gradient})
            journal.write("acked", rank, step, value)


if __name__ == "__main__":
    main(*sys.argv[1:])
