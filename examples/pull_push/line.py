import sys

import numpy as np

import paramserver as ps

rank = int(sys.argv[1])
x = np.random.default_rng(rank).normal(size=100)  # each worker has its own data
y = 2 * x + 1

init = {"w": 0.0, "b": 0.0}
with ps.connect("127.0.0.1:50051", "line", init=init, workers=2, rank=rank, steps=300, learning_rate=0.1) as server:
    for step in server.steps():
        theta = server.pull()
        error = theta["w"] * x + theta["b"] - y
        server.push({"w": np.mean(error * x), "b": np.mean(error)}, samples=len(y))
        if step % 100 == 0:
            print(f"step {step}: loss {np.mean(error**2):.4f}")
