"""`python -m tests.support.workloads.click_stream ADDRESS RANK MODE STEPS`: a rank that learns from a stream of ids.

Every day brings new ids, and the rows of old ones expire. The rank cannot repeat a step. It waits for the `Gate` of its
working directory, and logs each push.
"""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

import paramserver as ps
from tests.support.processes.gate import Gate

RANKS = 2
STEPS_PER_DAY = 20
IDS_PER_DAY = 200
MAX_AGE_DAYS = 2

#: These rows get the same gradient in every push, like the tensor `counted`, so their values count the steps.
COUNTED_KEYS = np.arange(-12, 0)


def main(address: str, rank: int, mode: str, steps: int) -> None:
    with ps.connect(
        address,
        "clicks",
        init={"counted": np.zeros(6)},
        tables={"ids": ps.Table(1)},
        workers=RANKS,
        rank=rank,
        steps=steps,
        mode=mode,
        optimizer="adagrad",
        learning_rate=1,
        table_max_age=MAX_AGE_DAYS * STEPS_PER_DAY,
        # Only a clean stop or a backup saves the job.
        snapshot_every_s=3600,
        repeat=False,
    ) as server:
        for step in server.steps():
            Gate(Path()).wait(step)
            rng = np.random.default_rng([rank, step])
            keys = step // STEPS_PER_DAY * IDS_PER_DAY + rng.integers(IDS_PER_DAY, size=32)
            errors = server.pull(rows={"ids": keys})["ids"] - rng.normal(size=(32, 1))
            rows = np.concatenate([keys, COUNTED_KEYS]), np.concatenate([errors, -np.ones((COUNTED_KEYS.size, 1))])
            server.push({"counted": -np.ones(6), "ids": rows})
            sys.stderr.write(f"pushed {step}\n")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3], int(sys.argv[4]))
