"""A server and two workers inside one program, as in a notebook or a test."""

from concurrent.futures import ThreadPoolExecutor

import paramserver as ps


def work(address, rank):
    with ps.connect(address, "mean", init={"w": 0.0}, workers=2, rank=rank, steps=200, learning_rate=0.1) as server:
        for _ in server.steps():
            error = server.pull()["w"] - rank
            server.push({"w": error}, loss=error**2 / 2)


with ps.LocalCluster(workers=0) as cluster, ThreadPoolExecutor(2) as pool:
    list(pool.map(work, [cluster.address] * 2, range(2)))  # work(address, rank) calls ps.connect
    theta = ps.read(cluster.address, "mean")
print(theta["w"].round(3))
