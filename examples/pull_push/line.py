import sys

import numpy as np

import paramserver as ps

rank = int(sys.argv[1])
init = {"w": 0.0, "b": 0.0}
with ps.connect("127.0.0.1:50051", "line", init=init, workers=2, rank=rank, steps=300, learning_rate=0.1) as server:
    for step in server.steps():
        x = np.random.default_rng([rank, step]).normal(size=32)  # a repeated step must get the same batch
        theta = server.pull()
        error = theta["w"] * x + theta["b"] - (2 * x + 1)
        server.push({"w": np.mean(error * x), "b": np.mean(error)}, samples=len(x), loss=np.mean(error**2) / 2)
    print(server.pull())
