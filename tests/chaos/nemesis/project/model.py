"""The model and the data of the job files."""

import numpy as np
from probe import reach, tell, work


class Net:
    """`steps` is the length of the job; 0 in the job that waits in the queue, which reports nothing."""

    def __init__(self, steps):
        self.steps = steps

    def init(self, rng, _batch):
        shapes = {"a": (16, 32), "b": (32, 16), "c": (16, 32)}
        layers = {name: rng.normal(0, 0.3, shape).astype(np.float32) for name, shape in shapes.items()}
        return layers | {"clock": np.zeros(1, np.float32)}

    def loss_and_grad(self, params, batch):
        # Adam moves the clock by the learning rate in every step.
        step = round(float(params["clock"][0]) / 0.001)
        if self.steps:
            work()
            tell("step", step)
        if step == self.steps - 1:
            reach("last")
            tell("validation")
            tell("save")
        x = batch.x.astype(np.float32)
        first = np.tanh(x @ params["a"])
        second = np.tanh(first @ params["b"])
        error = (second @ params["c"] - batch.y[:, None]).astype(np.float32) / batch.n
        at_second = error @ params["c"].T * (1 - second**2)
        at_first = at_second @ params["b"].T * (1 - first**2)
        gradient = {"a": x.T @ at_first, "b": first.T @ at_second, "c": second.T @ error}
        return float((error**2).sum()), gradient | {"clock": -np.ones(1, np.float32)}


def rows():
    x = np.random.default_rng(2).normal(size=(600, 16))
    return x, np.sin(x[:, 0]) + x[:, 1]
