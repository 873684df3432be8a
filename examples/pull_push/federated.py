"""Federated averaging (McMahan et al., 2017) at two sites. See docs/programs.md#federated-averaging."""

import sys

import numpy as np

import paramserver as ps

rank = int(sys.argv[1])
x = np.random.default_rng(rank).normal(size=(100 + 200 * rank, 3))
y = x @ [1, 2, 3]

init = {"w": np.zeros(3)}
with ps.connect("127.0.0.1:50051", "federated", init=init, workers=2, rank=rank, steps=20, learning_rate=1) as server:
    for _ in server.steps():
        old = server.pull()["w"]
        new = old.copy()
        for _ in range(10):
            new -= 0.1 * x.T @ (x @ new - y) / len(y)
        server.push({"w": old - new}, samples=len(y), loss=np.mean((x @ old - y) ** 2) / 2)
    print(server.pull()["w"].round(3))
