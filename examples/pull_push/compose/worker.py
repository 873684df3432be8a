"""Fits a linear regression. Each rank has its own rows.csv, with a header and with the label in the last column."""

import numpy as np

import paramserver as ps

rows = np.loadtxt("rows.csv", delimiter=",", skiprows=1, ndmin=2)
x = np.column_stack([rows[:, :-1], np.ones(len(rows))])  # the last weight is the intercept
y = rows[:, -1]

# L-BFGS copes with features of any scale. For async, scale them, and pass mode="async" and a learning_rate instead.
with ps.connect(init={"w": np.zeros(x.shape[1])}, steps=1000, optimizer="lbfgs", finished_ok=True) as server:
    if server.reason:
        print("This run had already ended. To train again, first run: docker compose down --volumes")
    for _ in server.steps():
        error = x @ server.pull()["w"] - y
        server.push({"w": x.T @ error / len(y)}, samples=len(y), loss=np.mean(error**2) / 2)
    if server.rank == 0:
        print("w =", server.pull()["w"].tolist())
