"""Fits a linear regression. Each rank has its own rows.csv, with a header and with the label in the last column."""

import hashlib
import sys
from pathlib import Path

import numpy as np

import paramserver as ps

rows = np.loadtxt("rows.csv", delimiter=",", skiprows=1, ndmin=2)
x = np.column_stack([rows[:, :-1], np.ones(len(rows))])  # the last weight is the intercept
y = rows[:, -1]

# The server sees neither code nor data, so it would continue the earlier run after an edit.
version = hashlib.sha256(Path(__file__).read_bytes() + rows.tobytes()).hexdigest()
record = Path("/job/cache/version")
if record.exists() and record.read_text(encoding="ascii") not in ("", version):
    sys.exit("The code or rows.csv has changed. To delete the earlier run, first run: docker compose down --volumes")

# L-BFGS needs no learning rate, but can be slow or stop early if the features differ widely in scale.
# For async, always scale them, and replace optimizer="lbfgs" with mode="async", learning_rate=0.1.
with ps.connect(init={"w": np.zeros(x.shape[1])}, steps=1000, optimizer="lbfgs", finished_ok=True) as server:
    record.write_text(version, encoding="ascii")
    if server.reason:
        print("This run had already ended. To train again, first run: docker compose down --volumes")
    for _ in server.steps():
        error = x @ server.pull()["w"] - y
        server.push({"w": x.T @ error / len(y)}, samples=len(y), loss=np.mean(error**2) / 2)
    if server.rank == 0:
        print("w =", server.pull()["w"].tolist())
