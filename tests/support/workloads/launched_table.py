"""A program with dense tensors and a table for `paramserver launch`, and a plain loop that does the same."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

STEPS = 40
RANKS = 3

#: Its argument is as in `launched_regression`. All numbers are exact in float64, so any order of sums gives the same.
PROGRAM = f"""
import os, sys, time
from pathlib import Path
import numpy as np
import paramserver as ps

signs = Path(sys.argv[1])
init, tables = {{"w": np.zeros(5000), "b": np.ones(3)}}, {{"t": ps.Table(2)}}
settings = {{"learning_rate": 0.5, "reduce": "sum", "snapshot_every_s": 3600}}
with ps.connect(name="own", init=init, tables=tables, steps={STEPS}, **settings) as server:
    for step in server.steps():
        if (signs / f"hold-{{step}}").exists():
            (signs / f"{{server.rank}}-at-{{step}}-as-{{os.getpid()}}").touch()
        while (signs / f"hold-{{step}}").exists():
            time.sleep(0.01)
        print("step", step, flush=True)
        keys = np.random.default_rng([server.rank, step]).choice(50, 4, replace=False)
        theta, rows = server.pull(), server.pull(rows={{"t": keys}})["t"]
        w = (theta["w"] + np.arange(5000) + rows.sum()) % 7
        server.push({{"w": w, "b": w[-3:], "t": (keys, (rows + theta["b"][:2] + keys[:, None]) % 5)}})
    total = server.pull()["w"].sum() + server.pull(rows={{"t": np.arange(50)}})["t"].sum()
    print("rank", server.rank, "has", total, "from", os.environ["PARAMSERVER_SERVER"].count(",") + 1, "servers")
"""


def plain_loop(steps: int = STEPS) -> dict[str, list[object]]:
    """Return the tensors of θ after these steps, as lists."""
    w, b, table = np.zeros(5000), np.ones(3), np.zeros((50, 2))
    used: set[int] = set()
    for step in range(steps):
        dense, sparse = np.zeros_like(w), np.zeros_like(table)
        for rank in range(RANKS):
            keys = np.random.default_rng([rank, step]).choice(50, 4, replace=False)
            dense += (w + np.arange(5000) + table[keys].sum()) % 7
            sparse[keys] += (table[keys] + b[:2] + keys[:, None]) % 5
            used.update(keys.tolist())
        w, b, table = w - dense / 2, b - dense[-3:] / 2, table - sparse / 2
    return {"w": w.tolist(), "b": b.tolist(), "t.keys": [*sorted(used)], "t.rows": table[sorted(used)].tolist()}


def last_lines(servers: int, steps: int = STEPS) -> set[str]:
    """Return what the ranks print after their loop."""
    theta = plain_loop(steps)
    total = np.array(theta["w"]).sum() + np.array(theta["t.rows"]).sum()
    return {f"rank {rank} has {total} from {servers} servers" for rank in range(RANKS)}


def saved_theta(run: Path) -> tuple[int, dict[str, list[object]]]:
    """Return the version and the tensors of the result in a run directory."""
    theta = load_file(run / "theta.safetensors")
    return json.loads((run / "result.json").read_bytes())["version"], {name: theta[name].tolist() for name in theta}
