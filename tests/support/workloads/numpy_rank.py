"""`python -m tests.support.workloads.numpy_rank PROGRAM ADDRESS RANK`: one rank of a program of `numpy_programs`.

It waits for the `Gate` of its working directory after each pull, and saves its last θ there as `theta.npz`.
"""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np

import paramserver as ps
from tests.support.processes.gate import Gate
from tests.support.workloads.numpy_programs import DIM, PROGRAMS, RANKS, STEPS, WORDS


def report(line: str) -> None:
    # One write, so that a line of the log cannot get between the text and its newline.
    sys.stderr.write(f"{line}\n")


def main(name: str, address: str, rank: int) -> None:
    program = PROGRAMS[name]
    with ps.connect(
        address,
        name,
        init=program.init,
        tables={table: ps.Table(DIM) for table in program.tables},
        workers=RANKS,
        rank=rank,
        steps=STEPS,
        learning_rate=program.learning_rate,
        momentum=program.momentum,
        # The test asks for snapshots, so it knows to which step a server goes back.
        snapshot_every_s=3600,
    ) as server:

        def pull(rows: dict[str, np.ndarray] | None = None) -> dict[str, np.ndarray]:
            pulled = server.pull(rows)
            report(f"pulled {step}")
            Gate(Path()).wait(step)
            return pulled

        for step in server.steps():
            gradient, samples = program.compute(pull, rank, step)
            server.push(gradient, samples)
            report(f"pushed {step}")
        np.savez("theta.npz", **server.pull(dict.fromkeys(program.tables, WORDS) or None))


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
