"""Methods that users write as classes in files of their own, and the interfaces that they implement.

A job names such a class as it names a model: `mine.py:GeometricMedian`. `resolve` turns these names into objects, with
a loader that the caller provides, because this package and the server cannot load code.

Every call gets a random generator derived from the job's seed and the step. So a restarted process gives the same bits,
as long as the object keeps no state between calls.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from paramserver.wire.errors import JobError, ModelError
from paramserver.wire.job.section import is_custom
from paramserver.wire.tensors.layout import Array, is_finite

if TYPE_CHECKING:
    from paramserver.wire.job.schema import Job, TrainSection


class Aggregation(Protocol):
    """Combines the gradients of a round, in mode `sync`."""

    def aggregate(self, gradients: Array, samples: Array, rng: np.random.Generator) -> Array:
        """Return one gradient, shape (size,). It is converted to the job's dtype.

        Args:
            gradients: each shard's mean gradient, in the job's dtype, shape (shards, size). They may be overwritten.
            samples: the number of examples behind each of them, int64, shape (shards,).
            rng: a random generator that follows from the job's seed and the step.
        """


class Consistency(Protocol):
    """Decides when a shard waits for others. Each gradient is applied when it arrives, as in mode `async`."""

    def may_start(self, shard: int, clocks: Array, rng: np.random.Generator) -> bool:
        """Return whether a shard may start its next step.

        If not, this is asked again with new random numbers whenever a shard has finished a step. The slowest shards may
        always start.

        Args:
            shard: the shard that asks.
            clocks: the number of steps that each shard has finished, int64, shape (shards,).
            rng: a random generator that follows from the job's seed and the step.
        """


class OptimizerStep(NamedTuple):
    """What an optimizer knows of an update."""

    #: Counts the steps from 1. Outside `sync`, `update` is called for each push of a step, with the same θ and state
    #: and the gradients so far. Only the last call changes the state.
    number: int
    #: The current rate according to the job's schedule.
    learning_rate: float
    #: How many whole steps the oldest gradient has missed since its θ was pulled. In mode `sync`, this is 0.
    delay: int
    #: The range of each tensor in the flat vectors, for optimizers that treat each layer separately.
    tensors: tuple[slice, ...] = (slice(None),)


class Optimizer(Protocol):
    """Updates θ. The class attribute `state` names its state arrays, which start as zeros: `state = ["mean"]`."""

    def update(
        self, theta: Array, gradient: Array, state: dict[str, Array], step: OptimizerStep, rng: np.random.Generator
    ) -> Array:
        """Return the new θ, shape (size,). It is converted to the job's dtype.

        Args:
            theta: the parameters as one flat vector, in the job's dtype, shape (size,).
            gradient: the mean gradient, with the same dtype and shape.
            state: the arrays that `state` names, with the same dtype and shape. They can be changed or replaced.
            step: the learning rate and other numbers.
            rng: a random generator that follows from the job's seed and the step.
        """


class Compressor(Protocol):
    """Compresses gradients before they are sent. See also `wire.error_feedback`."""

    def encode(self, gradient: Array, rng: np.random.Generator) -> Array:
        """Return the numbers to send, shape (k,), for a float32 gradient of shape (size,). They become float32.

        k is at most `size`, and may depend only on `size`.
        """

    def decode(self, numbers: Array, size: int, rng: np.random.Generator) -> Array:
        """Return the gradient that the server uses, shape (size,), from the float32 `numbers`, shape (k,).

        The gradient is converted to float32. `rng` draws the same numbers as for `encode`.
        """


#: For each job key, the methods that a user's class must define.
METHODS = {
    "train.aggregate": ("aggregate",),
    "train.mode": ("may_start",),
    "optimizer.name": ("update",),
    "wire.push": ("encode", "decode"),
}


class Methods(NamedTuple):
    """The user's objects that a job names, in the order of `METHODS`; None where it uses a built-in method."""

    aggregation: Aggregation | None = None
    consistency: Consistency | None = None
    optimizer: Optimizer | None = None
    compressor: Compressor | None = None


#: The methods of a job that names no class.
BUILT_IN = Methods()

#: Returns the class or instance that a job names, such as `mine.py:Median`. Raises `RequestError` if it cannot.
Loader = Callable[["Job", str], Any]


def custom_methods(job: Job) -> dict[str, str]:
    """Return the names of the user's classes in a job, by key."""
    names = {key: attrgetter(key)(job) for key in METHODS}
    return {key: name for key, name in names.items() if is_custom(name)}


def load_nothing(_job: Job, name: str) -> Any:
    """Refuse to load a class; this is the `Loader` of a server that runs no user code."""
    raise JobError(
        f"{name!r} is code, and this server has only built-in methods: start it with `paramserver serve --base DIR`, "
        "where DIR is the folder of the file"
    )


def resolve(job: Job, load: Loader, keys: Collection[str] = tuple(METHODS)) -> Methods:
    """Load the user's classes that a job names under `keys`, and return an instance of each.

    Raises:
        JobError: if a class cannot be loaded, or lacks a method.
        ModelError: if a file is not the one that was submitted, or if a class cannot be created.
    """
    names = {key: name for key, name in custom_methods(job).items() if key in keys}
    return Methods(*(_instance(key, names[key], load(job, names[key])) if key in names else None for key in METHODS))


def _instance(key: str, name: str, loaded: Any) -> Any:
    missing = [method for method in METHODS[key] if not callable(getattr(loaded, method, None))]
    if missing:
        kind = "class" if inspect.isclass(loaded) else "object"
        raise JobError(f"{key} = {name!r}: the {kind} has no method {missing[0]}(); see docs/extending.md")
    with method_errors(f"{name}()"):
        return loaded() if inspect.isclass(loaded) else loaded


def policy_allows_start(policy: Consistency, shard: int, clocks: Sequence[int], train: TrainSection) -> bool:
    """Ask a user's policy whether a shard may start, see `Consistency`."""
    with method_errors(f"{train.mode}.may_start"):
        return bool(policy.may_start(shard, np.array(clocks), generator(train.seed, shard, sum(clocks))))


@contextmanager
def method_errors(method_name: str) -> Iterator[None]:
    """Wrap any error from the block in one that names the user's method.

    Raises:
        ModelError: if the block raises any error.
    """
    try:
        yield
    except Exception as error:
        # Find the line in the user's file: skip this frame and the caller's, and ignore frames in libraries like numpy.
        frames = traceback.extract_tb(error.__traceback__)[2:]
        lines = [frame.lineno for frame in frames if frame.filename == frames[0].filename]
        where = f" (line {lines[-1]})" if lines else ""
        raise ModelError(f"{method_name} raised {type(error).__name__}: {error}{where}") from error


def checked_result(result: Any, shape: tuple[int, ...], dtype: np.dtype[Any], method_name: str) -> Array:
    """Check the result of a user's method, and return it as an array of this dtype.

    Raises:
        ModelError: if it has another shape, or values that are not finite.
    """
    values = np.asarray(result, dtype, order="C")
    if values.shape != shape:
        raise ModelError(f"{method_name} returned an array of shape {values.shape}, expected is {shape}")
    if not is_finite(values):
        raise ModelError(f"{method_name} returned a value that is not finite")
    return values


def generator(*seeds: int) -> np.random.Generator:
    """Return a random generator seeded with the job's seed and the numbers that identify a step."""
    return np.random.default_rng(seeds)
