"""Fits a line to the rows of line.csv: paramserver launch --processes 4 examples/pull_push/launched.py"""

from pathlib import Path

import numpy as np

import paramserver as ps

rows = np.loadtxt(Path(__file__).parents[1] / "line.csv", delimiter=",", skiprows=1)

with ps.connect(init={"w": 0.0, "b": 0.0}, steps=300, learning_rate=0.1) as server:
    x, y = rows[server.rank :: server.workers].T
    for _ in server.steps():
        theta = server.pull()
        error = theta["w"] * x + theta["b"] - y
        server.push({"w": np.mean(error * x), "b": np.mean(error)}, samples=len(x), loss=np.mean(error**2) / 2)
    if server.rank == 0:
        print(server.pull())
