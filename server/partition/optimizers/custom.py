"""Optimizers that users have written, see `paramserver.wire.job.methods`."""

from __future__ import annotations

import numpy as np

from paramserver.server.partition.optimizers.optimizer import Array, Optimizer, State, StepInfo, state_with
from paramserver.wire.job import methods
from paramserver.wire.job.methods import OptimizerStep, checked_result, generator, method_errors


def custom_optimizer(method: methods.Optimizer, name: str) -> Optimizer:
    """Return the optimizer defined by a user's class."""
    method_name = f"{name}.update"
    init = state_with(**dict.fromkeys(getattr(method, "state", ()), 0))

    def update(theta: Array, gradient: Array, state: State, step: StepInfo, _scratch: Array) -> None:
        arrays = {key: array.copy() for key, array in state._asdict().items()}
        with method_errors(method_name):
            result = method.update(
                theta.copy(),
                gradient,
                arrays,
                OptimizerStep(step.number, step.learning_rate, step.delay, step.tensors),
                generator(step.seed, step.number),
            )
        # Check all values before changing θ or the state.
        new_theta = checked_result(result, theta.shape, theta.dtype, method_name)
        new_state = [
            checked_result(arrays.get(key), theta.shape, theta.dtype, f"{method_name}: state {key!r}")
            for key in state._fields
        ]
        np.copyto(theta, new_theta)
        for target, array in zip(state, new_state, strict=True):
            np.copyto(target, array)

    return Optimizer(init, update, scratch_rows=0, needs_whole_gradient=True)
