"""Several steps on a local copy of θ between two exchanges with the servers."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from paramserver.models.batches import Batch
from paramserver.models.model import Model, Params
from paramserver.wire.errors import ModelError
from paramserver.worker.data.job_data import JobData

#: Returns the loss and the gradient for θ, a batch, its shard and its step.
BatchGradient = Callable[[Params, Batch, int, int], tuple[float, Params]]


def local_steps(
    model: Model, data: JobData, gradient_of: BatchGradient, theta: Params, shard: int, step: int, rate: float
) -> tuple[float, Params, int]:
    """Take up to `local_steps` = H steps of gradient descent on a local copy of θ, and return what to push.

    That is the mean loss, the arrays and the number of samples.

    The steps use the batches that `StepSchedule` assigns, and the learning rate `rate`.
    `local_update` defines what is pushed:

        gradient      the mean gradient over the samples of all batches, each at the local θ of its step
        difference    θ before the steps minus the local θ after them, which the server's optimizer uses as a gradient

    Sources: the accumulated gradient is that of Downpour SGD (Dean et al., "Large Scale Distributed Deep Networks",
    2012; the sum there is H times this mean). The difference, applied with a learning rate of 1, is federated
    averaging (McMahan et al., "Communication-Efficient Learning of Deep Networks from Decentralized Data", 2017,
    algorithm 1). With Nesterov momentum on the server it is the outer step of DiLoCo (Douillard et al., "DiLoCo:
    Distributed Low-Communication Training of Language Models", 2023, algorithm 1), whose inner optimizer is AdamW.

    Warning: on shards with different distributions, each local θ drifts towards the optimum of its own shard, and more
    so for a larger H. θ then does not reach the optimum of all data.
    """
    train = data.job.train
    optimizer = data.job.optimizer
    if train.local_update == "difference" and hasattr(model, "local_steps"):
        raise ModelError(
            f"{type(model).__name__}.local_steps would never be called, because a job's local steps are plain gradient "
            "descent: remove the method. To take them with your own optimizer, write a program: see docs/programs.md"
        )
    averaged = optimizer.averaged(theta)
    local = {name: values.copy() for name, values in theta.items()}
    readonly = {name: values.view() for name, values in local.items()}
    for values in readonly.values():
        values.flags.writeable = False
    gradients = {name: np.zeros_like(values) for name, values in theta.items()}
    loss_sum = 0.0
    samples = 0
    for number in data.local_batches(shard, step):
        batch = data.batch(shard, number)
        loss, arrays = gradient_of(readonly, batch, shard, number)
        loss_sum += batch.n * loss
        samples += batch.n
        for name, gradient in arrays.items():
            gradients[name] += batch.n * gradient
            local[name] -= gradient if name in averaged else rate * gradient
    differs = theta.keys() if train.local_update == "difference" else averaged
    pushed = {
        name: theta[name] - local[name] if name in differs else total / samples for name, total in gradients.items()
    }
    return (loss_sum / samples, pushed, samples)
