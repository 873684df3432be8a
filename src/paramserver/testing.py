"""Checks for your own methods, see docs/extending.md.

from paramserver.testing import check

def test_geometric_median():
    check(GeometricMedian)
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from paramserver.lab.simulation import simulate
from paramserver.server.engine.stopping import error_feedback_advice
from paramserver.wire.errors import RequestError
from paramserver.wire.job.methods import METHODS, OptimizerStep, checked_result, generator
from paramserver.wire.tensors.layout import Array

__all__ = ["check"]

#: The sizes of the gradients that a method is checked with.
_GRADIENT_SIZES = (1, 7, 1000)


def check(method: Any, **settings: Any) -> None:
    """Check an aggregation, a consistency policy, an optimizer or a compressor.

    The method is called with unusual values, such as all-zero gradients, and then trains a small model in simulation.
    Identical calls must give identical results, since a restarted server repeats them.

    Example:
        >>> import numpy as np
        >>> from paramserver.testing import check
        >>> class Median:
        ...     def aggregate(self, gradients, samples, rng):
        ...         return np.median(gradients, axis=0)
        >>> check(Median)

    Args:
        method: a class, or an instance.
        settings: settings of `train` that the method needs, such as `error_feedback=False`.

    Raises:
        AssertionError: if equal calls have different results, or if the model does not learn.
        RequestError: if a method is missing, or returns something that cannot be used.
        Exception: what the method itself raises.
    """
    name = method.__name__ if inspect.isclass(method) else type(method).__name__
    key = next((key for key, needed in METHODS.items() if all(callable(getattr(method, m, None)) for m in needed)), "")
    if not key:
        needed = ", ".join(" and ".join(methods) for methods in METHODS.values())
        raise RequestError(f"{name} has none of the methods that paramserver calls: {needed}")
    for case, call in _CALLS[key]():
        first = call(_instantiate(method))
        again = call(_instantiate(method))
        assert np.array_equal(first, again), f"{name}: two equal calls have different results, with {case}"
        used = _instantiate(method)
        call(used)
        assert np.array_equal(first, call(used)), f"{name}: a call changes the result of the next one, with {case}"
    _check_training(name, key, method, settings)


def _instantiate(method: Any) -> Any:
    return method() if inspect.isclass(method) else method


#: A description, and a call that returns an array.
_Calls = Iterator[tuple[str, Callable[[Any], Any]]]


def _gradients(shape: tuple[int, ...]) -> dict[str, Array]:
    drawn = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    return {"gradients of zeros": np.zeros(shape, np.float32), "random gradients": drawn, "small ones": drawn * 1e-20}


def _aggregations() -> _Calls:
    for shards in (1, 2, 5):
        for case, gradients in _gradients((shards, 7)).items():
            samples = np.arange(1, shards + 1)

            def call(method: Any, gradients: Array = gradients, samples: Array = samples) -> Array:
                result = method.aggregate(gradients.copy(), samples.copy(), generator(0))
                return checked_result(result, (7,), gradients.dtype, "aggregate")

            yield f"{case} of {shards} shards", call


def _policies() -> _Calls:
    for clocks in ([0, 0, 0, 0], [2, 5, 9, 3]):

        def call(method: Any, clocks: list[int] = clocks) -> list[bool]:
            return [bool(method.may_start(shard, np.array(clocks), generator(0))) for shard in range(len(clocks))]

        yield f"clocks {clocks}", call


def _optimizers() -> _Calls:
    for size in _GRADIENT_SIZES:
        for case, gradient in _gradients((size,)).items():

            def call(method: Any, gradient: Array = gradient) -> Array:
                theta = np.ones_like(gradient)
                state = {each: np.zeros_like(gradient) for each in getattr(method, "state", ())}
                for number in (1, 2):
                    step = OptimizerStep(number, learning_rate=0.1, delay=number - 1)
                    result = method.update(theta.copy(), gradient.copy(), state, step, generator(number))
                    theta = checked_result(result, theta.shape, theta.dtype, "update")
                return theta

            yield f"{case} of size {size}", call


def _compressors() -> _Calls:
    for size in _GRADIENT_SIZES:
        for case, gradient in _gradients((size,)).items():

            def call(method: Any, gradient: Array = gradient) -> Array:
                numbers = np.asarray(method.encode(gradient.copy(), generator(0)), np.float32)
                result = method.decode(numbers, gradient.size, generator(0))
                return checked_result(result, gradient.shape, gradient.dtype, "decode")

            yield f"{case} of size {size}", call


_CALLS = {
    "train.aggregate": _aggregations,
    "train.mode": _policies,
    "optimizer.name": _optimizers,
    "wire.push": _compressors,
}


def _check_training(name: str, key: str, method: Any, overrides: dict[str, Any]) -> None:
    """Train a small model twice."""
    x = np.random.default_rng(0).normal(size=(200, 5))
    section, _, argument = key.partition(".")
    data = x, x @ np.arange(5.0)
    settings: Any = {"optimizer": "sgd", "learning_rate": 0.02, "steps": 50, **overrides}
    settings[section if argument == "name" else argument] = method
    first, again = (simulate("linear_regression", data, workers=[1, 2, 5], **settings) for _ in range(2))
    assert first.theta_sha256 == again.theta_sha256, f"{name}: two equal trainings have different results"
    losses = [point.loss for point in first.history]
    assert losses[-1] < losses[0], (
        f"{name}: the loss has risen from {losses[0]:.3g} to {losses[-1]:.3g} in {first.steps} steps: "
        f"{error_feedback_advice(first.job)}check the method, or pass a lower learning_rate"
    )
