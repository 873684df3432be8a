"""A regression for `paramserver launch`, and a plain numpy loop that must end with the same bits."""

from __future__ import annotations

from pathlib import Path

import numpy as np

STEPS = 40

#: Its argument is a folder that all machines see. A rank waits at step N while that folder has a file `hold-N`.
PROGRAM = f"""
import os, sys, time
from pathlib import Path
import numpy as np
import paramserver as ps

signs = Path(sys.argv[1])
with ps.connect(init={{"w": np.zeros(3)}}, steps={STEPS}, learning_rate=0.1, snapshot_every_s=3600) as server:
    for step in server.steps():
        if (signs / f"hold-{{step}}").exists():
            (signs / f"{{server.rank}}-at-{{step}}-as-{{os.getpid()}}").touch()
        while (signs / f"hold-{{step}}").exists():
            time.sleep(0.01)
        x = np.random.default_rng([server.rank, step]).normal(size=(8 + server.rank, 3))
        error = (x * server.pull()["w"]).sum(1) - (x * [1, 2, 3]).sum(1)
        server.push({{"w": (x * error[:, None]).mean(0)}}, samples=len(x))
    print("rank", server.rank, "of", server.workers, "has", server.pull()["w"].tobytes().hex())
"""


def plain_loop(workers: int) -> bytes:
    """Return the bytes of θ for three or four ranks."""
    w = np.zeros(3)
    for step in range(STEPS):
        sums = []
        for rank in range(workers):
            x = np.random.default_rng([rank, step]).normal(size=(8 + rank, 3))
            error = (x * w).sum(1) - (x * [1, 2, 3]).sum(1)
            sums.append((x * error[:, None]).mean(0) * len(x))
        total = (sums[0] + sums[1]) + sum(sums[2:])
        w = w - total * (1 / sum(range(8, 8 + workers))) * 0.1
    np.testing.assert_allclose(w, [1, 2, 3], rtol=0.05)
    return w.tobytes()


def saved_bits(run: Path) -> bytes:
    """Return the bytes of θ in a run directory."""
    with np.load(run / "theta.npz") as theta:
        return bytes(theta["w"].tobytes())


def held_processes(signs: Path, step: int, rank: int | str = "*") -> list[int]:
    """Return the ids of the processes that have waited at a step."""
    return [int(file.name.rpartition("-")[2]) for file in signs.glob(f"{rank}-at-{step}-as-*")]
