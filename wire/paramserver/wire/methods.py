"""Methods that users write as classes in files of their own, and the interfaces that they implement.

A job names such a class as it names a model: `mine.py:GeometricMedian`. The process that trains the job loads the class
and makes it known here; the server and the workers then find it by its name.

Every call gets a random generator that follows from the seed of the job and from the step. So a restarted process
repeats the same bits, as long as an object keeps nothing between two calls.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import numpy as np

from paramserver.wire.errors import JobError, ModelError
from paramserver.wire.layout import Array, is_finite

if TYPE_CHECKING:
    from paramserver.wire.job import Job, TrainSection


class Aggregation(Protocol):
    """Combines the gradients of a round, in mode `sync`."""

    def aggregate(self, gradients: Array, samples: Array, rng: np.random.Generator) -> Array:
        """Return one gradient.

        Args:
            gradients: the mean gradient of each shard, of shape (shards, size). They may be overwritten.
            samples: the number of examples behind each of them.
            rng: see the module.
        """


class Consistency(Protocol):
    """Decides when a shard waits for others. Each gradient is applied when it arrives, as in mode `async`."""

    def may_start(self, shard: int, clocks: Array, rng: np.random.Generator) -> bool:
        """Return whether a shard may start its next step.

        If not, this is asked again with new random numbers whenever a shard has finished a step. The slowest shards may
        always start.

        Args:
            shard: the shard that asks.
            clocks: the number of steps that each shard has finished.
            rng: see the module.
        """


class Step(NamedTuple):
    """What an optimizer knows of an update."""

    #: Counts the updates from 1.
    number: int
    #: By the job's schedule.
    learning_rate: float
    #: How many updates there were since the θ at which the gradient was computed. In mode `sync`, this is 0.
    delay: int
    #: The range of each tensor in the flat vectors, for optimizers that treat each layer separately.
    tensors: tuple[slice, ...] = (slice(None),)


class Optimizer(Protocol):
    """Updates θ. A class attribute `state` names the arrays that it keeps, which begin as zeros: `state = ["mean"]`."""

    def update(
        self, theta: Array, gradient: Array, state: dict[str, Array], step: Step, rng: np.random.Generator
    ) -> Array:
        """Return the new θ.

        Args:
            theta: the parameters as one flat vector.
            gradient: the mean gradient.
            state: the arrays that `state` names, as long as θ. They can be changed or replaced.
            step: the learning rate and other numbers.
            rng: see the module.
        """


class Compressor(Protocol):
    """Compresses gradients before they are sent. The error is added to the next gradient of the shard."""

    def encode(self, gradient: Array, rng: np.random.Generator) -> Array:
        """Return the numbers that are sent, at most as many as those of the gradient.

        Their count may depend only on the length of the gradient, which is a flat vector.
        """

    def decode(self, numbers: Array, size: int, rng: np.random.Generator) -> Array:
        """Return the gradient of this size that the server uses; `rng` draws the same numbers as for `encode`."""


#: What a class of each job key must define.
METHODS = {
    "train.aggregate": ("aggregate",),
    "train.mode": ("may_start",),
    "optimizer.name": ("update",),
    "wire.push": ("encode", "decode"),
}

#: Classes, or objects of them, by the name in the job.
_known: dict[str, Any] = {}
#: Makes the methods of a job known; None: this process runs no code of users.
_load: Callable[[Job], None] | None = None


def is_own(name: str) -> bool:
    """Return whether the value of a job key names a class of the user, and not a built-in method."""
    return ":" in name


def own_methods(job: Job) -> dict[str, str]:
    """Return the names of the user's classes in a job, by key."""
    found = {key: attrgetter(key)(job) for key in METHODS}
    return {key: name for key, name in found.items() if is_own(name)}


def load_with(load: Callable[[Job], None]) -> None:
    """Let a server load the methods of its jobs with this function, which calls `make_known`."""
    global _load
    _load = load


def load_methods(job: Job) -> None:
    """Load the methods of a job on a server.

    Raises:
        JobError: if the server does not load code, or if the code is missing or differs from that of the client.
    """
    if _load is not None:
        _load(job)
    elif own := own_methods(job):
        key, name = next(iter(own.items()))
        raise JobError(
            f"{key} = {name!r} is code, and this server has only built-in methods: start it with `paramserver serve "
            "--base DIR`, where DIR is the folder of the file"
        )


def make_known(methods: Mapping[str, Any]) -> None:
    """Let names of a job stand for these classes or objects in this process."""
    _known.update(methods)


def new(name: str) -> Any:
    """Return an object of the class with this name for a training.

    Raises:
        JobError: if this process has not loaded it.
    """
    if name not in _known:
        raise JobError(f"{name!r} was not loaded by this process")
    found = _known[name]
    return found() if inspect.isclass(found) else found


def lets_start(policy: Consistency, shard: int, clocks: Sequence[int], train: TrainSection) -> bool:
    """Return what a policy of the user says, see `Consistency`."""
    with explained(f"{train.mode}.may_start"):
        return bool(policy.may_start(shard, np.array(clocks), generator(train.seed, shard, sum(clocks))))


@contextmanager
def explained(what: str) -> Iterator[None]:
    """Say which method of the user has raised an error.

    Raises:
        ModelError: if the block raises any error.
    """
    try:
        yield
    except Exception as error:
        # The first frames are this one and the block, and the last ones may be in numpy.
        frames = traceback.extract_tb(error.__traceback__)[2:]
        lines = [frame.lineno for frame in frames if frame.filename == frames[0].filename]
        where = f" (line {lines[-1]})" if lines else ""
        raise ModelError(f"{what} raised {type(error).__name__}: {error}{where}") from error


def checked(found: Any, shape: tuple[int, ...], dtype: np.dtype[Any], what: str) -> Array:
    """Return what a method of the user has returned, as an array of this type.

    Raises:
        ModelError: if it has another shape, or values that are not finite.
    """
    values = np.asarray(found, dtype, order="C")
    if values.shape != shape:
        raise ModelError(f"{what} returned an array of shape {values.shape}, expected is {shape}")
    if not is_finite(values):
        raise ModelError(f"{what} returned a value that is not finite")
    return values


def generator(*seeds: int) -> np.random.Generator:
    """Return the random generator of a job's seed and of the numbers that name a step."""
    return np.random.default_rng(seeds)
