"""Fits the line y = 2x + 1. Workers are interchangeable, so any number of them gets the same result."""

import hashlib
from pathlib import Path

import numpy as np

import paramserver as ps

ADDRESS = "server:50051"

# A name stands for one run. This one changes with the file, so an edited program never continues an old run.
NAME = "line-" + hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:8]


def connect():
    return ps.connect(
        ADDRESS,
        NAME,
        init={"w": 0.0, "b": 0.0},
        workers=4,  # each step has four batches
        rank=None,  # the server divides them among the containers that are running
        steps=300,
        learning_rate=0.1,
        finished_ok=True,  # a container that starts after the end exits without an error
    )


def batch(rank, step):
    rng = np.random.default_rng([rank, step])
    x = rng.normal(size=32)
    return x, 2 * x + 1 + rng.normal(scale=0.1, size=32)


if __name__ == "__main__":
    with connect() as server:
        for step in server.steps():
            x, y = batch(server.rank, step)
            theta = server.pull()
            error = theta["w"] * x + theta["b"] - y
            server.push({"w": np.mean(error * x), "b": np.mean(error)}, samples=len(y), loss=np.mean(error**2))
