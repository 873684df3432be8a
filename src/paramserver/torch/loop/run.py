"""The object that `join` returns: it takes a process through the epochs and steps of a run."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, BinaryIO, NoReturn

import torch
from torch.utils.data import DataLoader

from paramserver.torch.loop.batches import Batches, check_loader
from paramserver.torch.loop.digest import digest
from paramserver.torch.loop.objects import Objects, read
from paramserver.torch.loop.replica.peers import FellBehind, Peers
from paramserver.torch.loop.seeds import seed_all, seed_of
from paramserver.torch.loop.step import Step
from paramserver.torch.loop.vector import GradientVector
from paramserver.wire.errors import RequestError, StateError

log = logging.getLogger(__name__)

UNREPEATABLE = (
    "loading the same examples twice gave different results, although the generators of random, numpy.random and torch "
    "had the same seeds. The dataset probably has a generator of its own. Training continues, but the result depends "
    "on the number of processes, and cannot be repeated bit for bit"
)


@dataclass(slots=True)
class Position:
    """Where a run is. All random numbers follow from it."""

    seed: int
    epoch: int = 0
    #: The next step, counted in its epoch and in the run.
    index: int = 0
    number: int = 0
    #: See `Batches.fingerprint`; None before the first step of the epoch.
    data: dict[str, Any] | None = None


class Run:
    """A training that any number of processes share. `paramserver.torch.join` returns it.

    Every process runs the whole loop with its own objects. They stay equal because each batch is divided into a fixed
    number of parts, whose gradients are always added in the same order, and because random numbers follow from the
    position in the run. So it does not matter which process computes a part.

    The state is saved and loaded at one point only: at the top of a step. A process that joins late loads it, runs the
    code at the top of the epoch, and loads it again in case that code has changed it. A generator cannot skip the code
    after its loop, which would validate or save a stale model. So a process that has missed a step starts its script
    again, and joins like a new one.

    The processes stay equal only if your loop keeps these rules:

    - Pass everything that the loop changes to `join`. Nothing else is saved, or sent to a late process.
    - Call `optimizer.step()` after the loop over the parts of a step, never inside it.
    - Loop over `epochs` only once. The run ends with that loop.
    - Write logs and files only if `is_main` is true. Do not let the training itself depend on it.
    """

    def __init__(
        self, objects: Objects, vector: GradientVector, peers: Peers, shards: int, restart: Callable[[str], NoReturn]
    ) -> None:
        self._objects, self._vector, self._peers, self._shards, self._restart = objects, vector, peers, shards, restart
        self._position = Position(torch.initial_seed())
        self._batches: Batches | None = None
        #: The shards that this process computed in the last step, and the parts that it has loaded in this one.
        self._own: set[int] = set()
        self._loaded: dict[int, Any] = {}
        #: The number of finished loops over the current step.
        self._passes = 0
        self._is_in_parts = self._is_in_epochs = self._has_begun = self._has_warned = False
        self._opened_epoch = -1
        for each in objects.all:
            if isinstance(each, torch.amp.GradScaler):
                # It starts lazily, but a process may have no part in its first step.
                each.scale(next(iter(objects.trained.values())).new_zeros(()))
        hooked = [each for each in objects.optimizers if hasattr(each, "register_step_pre_hook")]
        self._hooks = [each.register_step_pre_hook(self._check_outside_parts) for each in hooked]
        #: The state at which this process has joined, until its first step.
        self._joined_at: BinaryIO | None = None
        try:
            with self._restarting():
                self._joined_at = peers.enter()
            if self._joined_at is not None:
                self.load(self._joined_at)
                log.info("joined at step %d, in epoch %d", self._position.number, self._position.epoch)
        except BaseException:
            self._close()
            raise

    @property
    def is_main(self) -> bool:
        """Whether this is the one process that should log and save. If it dies, another one takes over."""
        return self._peers.is_main

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the numbers of the epochs that are left, up to `count` - 1. The run ends with this loop.

        Raises:
            RequestError: if the run has had its loop already.
        """
        if self._has_begun:
            raise RequestError("a run has one loop over its epochs. For a second phase, use `if epoch == …` inside it")
        self._has_begun = self._is_in_epochs = True
        try:
            while self._position.epoch < count:
                self._seed("epoch", self._position.epoch)
                yield self._position.epoch
                if self._joined_at is not None:
                    raise RequestError("the epoch ended without `for step in run.steps(loader):`")
                self._position.epoch, self._position.index, self._position.data = self._position.epoch + 1, 0, None
            with self._restarting():
                self._peers.checkpoint(self, is_last=True)
        finally:
            self._close()

    def steps(self, loader: DataLoader[Any]) -> Iterator[Step]:
        """Yield the steps that are left in this epoch, one for each batch. Without `epochs`, the run has one epoch.

        Raises:
            RequestError: if the loader cannot be used, or has other data than that of the other processes.
            JobFailed: if the job was stopped.
        """
        if self._is_in_epochs:
            yield from self._steps(check_loader(loader))
        else:
            for _ in self.epochs(1):
                yield from self._steps(check_loader(loader))

    def _steps(self, loader: DataLoader[Any]) -> Iterator[Step]:
        batches = self._open_epoch(loader)
        try:
            while self._position.index < len(batches):
                with self._restarting():
                    self._peers.checkpoint(self)
                position = self._position
                batches.prefetch(position.index, self._own)
                self._own, self._loaded, self._passes = set(), {}, 0
                self._seed("step", position.number)
                step = Step(position.number, position.index, partial(self._parts, batches), self._shards > 1)
                position.index, position.number = position.index + 1, position.number + 1
                yield step
                self._check_step_ended()
        finally:
            batches.close()

    def _check_step_ended(self) -> None:
        if self._is_in_parts:
            raise RequestError("the loop `for batch in step:` must run to its end; break out of the outer one")

    def _open_epoch(self, loader: DataLoader[Any]) -> Batches:
        if self._opened_epoch == self._position.epoch:
            raise RequestError("call run.steps once in each epoch. Validate with a plain loop over your other loader")
        if self._joined_at is not None:
            with self._joined_at as file:
                self.load(file)
            self._joined_at = None
        position = self._position
        self._opened_epoch = position.epoch
        self._batches = Batches(loader, self._shards, seed_of(position.seed, "order", position.epoch))
        if len(self._batches):
            own = self._batches.fingerprint()
            _check_same_data(own, position.data or own)
            position.data = position.data or own
            if None in own.values() and not self._has_warned:
                self._has_warned = True
                log.warning(UNREPEATABLE)
        return self._batches

    def _parts(self, batches: Batches, step: Step) -> Iterator[Any]:
        """Yield this process's parts of a batch. Then give the parameters the gradient of all parts."""
        if self._is_in_parts or step.number + 1 != self._position.number:
            raise RequestError("`for batch in step:` needs the current step, and cannot be nested")
        self._is_in_parts = True
        self._vector.begin_round()
        with self._restarting():
            while (assigned := self._peers.next_shard()) is not None:
                shard, out = assigned
                self._own.add(shard)
                step._begin_part(rows := len(batches.rows(step.index, shard)))
                if rows:
                    if shard not in self._loaded:
                        self._loaded[shard] = batches.load(step.index, shard)
                    self._seed("part", step.number, self._passes, shard)
                    yield self._loaded[shard]
                self._peers.push(self._vector.pack(out, *step._end_part(), rows))
            self._peers.take_sum(lambda *total: setattr(step, "loss", self._vector.unpack(*total)))
        self._seed("after", step.number, self._passes)
        self._is_in_parts, self._passes = False, self._passes + 1

    def _check_outside_parts(self, *_arguments: object) -> None:
        if self._is_in_parts:
            raise RequestError(
                "optimizer.step() belongs after the loop `for batch in step:`. Inside it, .grad is the gradient of "
                "only one part of the batch"
            )

    def _seed(self, *position: object) -> None:
        seed_all(seed_of(self._position.seed, *position))

    @contextmanager
    def _restarting(self) -> Iterator[None]:
        try:
            yield
        except FellBehind as error:
            if self._batches is not None:
                self._batches.close()
            self._restart(str(error))

    def _close(self) -> None:
        self._peers.leave()
        for hook in self._hooks:
            hook.remove()
        if self._joined_at is not None:
            self._joined_at.close()

    def _state(self) -> dict[str, Any]:
        return self._objects.state() | {"position": asdict(self._position)}

    def digest(self) -> bytes:
        """Return a hash of the whole state: all objects that were passed to `join`, and the position in the run."""
        return digest(self._state())

    def save(self, file: BinaryIO) -> None:
        """Write the state. The run calls this by itself."""
        state = self._state()
        torch.save(state | {"digest": digest(state).hex()}, file)

    def load(self, file: BinaryIO) -> None:
        """Read a state that `save` has written. The run calls this by itself.

        Raises:
            StateError: if it is damaged.
        """
        file.seek(0)
        for optimizer in self._objects.optimizers:
            if isinstance(optimizer, torch.optim.Optimizer):
                # Otherwise its old and its new state would be in memory together.
                optimizer.state.clear()
        advice = "To start the run from its beginning, delete the folder `loops` in the server's state directory"
        try:
            state = read(file)
        except Exception as error:
            raise StateError(f"the saved state cannot be read: {error}. {advice}") from error
        if state.pop("digest") != digest(state).hex():
            raise StateError(f"the saved state is damaged: it does not have its hash. {advice}")
        self._restore(state)

    def _restore(self, state: dict[str, Any]) -> None:
        self._objects.restore(state)
        self._position = Position(**state["position"])


def _check_same_data(own: dict[str, Any], theirs: dict[str, Any]) -> None:
    differing = [key for key, value in own.items() if None not in (value, theirs[key]) and value != theirs[key]]
    if differing:
        details = "; ".join(f"{key}: {own[key]} here, {theirs[key]} there" for key in differing)
        raise RequestError(
            f"this process has other data than the run ({details}). Every process needs the same dataset and "
            "DataLoader. Set the seed before a random split, and let a sampler draw from the global generators"
        )
