"""Counts words in a table. The ranks divide the words of each line.

paramserver launch --processes 2 examples/pull_push/counts.py
"""

import numpy as np

import paramserver as ps

LINES = ["to be or not to be", "that is the question"]

tables = {"counts": ps.Table(1)}
with ps.connect(tables=tables, steps=len(LINES), learning_rate=1, reduce="sum", dtype="float64") as server:
    for step in server.steps():
        keys = ps.hash_keys("word", LINES[step].split()[server.rank :: server.workers])
        server.push({"counts": (keys, np.full((len(keys), 1), -1.0))})  # -1 adds 1, and +1 would take 1 away
    print(server.pull(rows={"counts": ps.hash_keys("word", ["be", "not"])})["counts"].ravel())
