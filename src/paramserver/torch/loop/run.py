"""The object that `join` returns: it takes a process through the epochs and steps of a run."""

from __future__ import annotations

import dis
import inspect
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any, NoReturn

import torch
from torch.utils.data import DataLoader

from paramserver.system.signals import Interruption
from paramserver.torch.loop.batches import Batches, check_loader
from paramserver.torch.loop.digest import digest
from paramserver.torch.loop.identity import DATA, EPOCHS, hashed, written_files
from paramserver.torch.loop.objects import Objects
from paramserver.torch.loop.replica import process
from paramserver.torch.loop.replica.peers import Alone, FellBehind, Peers
from paramserver.torch.loop.seeds import seed_all, seed_of
from paramserver.torch.loop.state_file import dumps, loads
from paramserver.torch.loop.step import Step
from paramserver.torch.loop.vector import GradientVector
from paramserver.wire.errors import RequestError, StateError

log = logging.getLogger(__name__)

UNREPEATABLE = (
    "loading the same examples twice gave different results, although the generators of random, numpy.random and torch "
    "had the same seeds. The dataset probably has a generator of its own. Training continues, but the result depends "
    "on the number of processes, and cannot be repeated bit for bit"
)

OTHER_DATA = (
    "this process has other data than the run ({}). Every process needs the same dataset and DataLoader. Set the seed "
    "before a random split, and let a sampler draw from the global generators"
)

FINISHED = (
    "%s is finished already, so nothing is trained: the script continues with its saved state.%s To train again, give "
    "it another name with --name"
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
    #: A digest of `data` in the first epoch.
    first_data: str = ""
    #: The script has left the loop with `break` or `return`.
    has_left: bool = False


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

    def __init__(self, objects: Objects, vector: GradientVector, peers: Peers, shards: int, number: int | None) -> None:
        self._objects, self._vector, self._peers, self._shards = objects, vector, peers, shards
        #: The number of this loop in its script; None unless a worker has started the script, and can do so again.
        self._number, self._count = number, 0
        self._interruption: Interruption | None = None
        #: A digest of the last state; empty unless the loop has ended.
        self.result = ""
        self._position = Position(torch.initial_seed())
        self._batches: Batches | None = None
        #: The shards that this process computed in the last step, and the parts that it has loaded in this one.
        self._own: set[int] = set()
        self._loaded: dict[int, Any] = {}
        #: The number of finished loops over the current step.
        self._passes = 0
        self._is_in_parts = self._is_in_epochs = self._has_begun = self._has_warned = self._is_closed = False
        self._opened_epoch = -1
        for each in objects.all:
            if isinstance(each, torch.amp.GradScaler):
                # It starts lazily, but a process may have no part in its first step.
                each.scale(next(iter(objects.trained.values())).new_zeros(()))
        hooked = [each for each in objects.optimizers if hasattr(each, "register_step_pre_hook")]
        self._hooks = [each.register_step_pre_hook(self._check_outside_parts) for each in hooked]
        try:
            with self._restarting():
                self._start = start = peers.enter()
            #: The state at which this process has joined, until its first step.
            self._joined_at, self._start = start.state, start._replace(state=None)
            if self._joined_at is not None:
                self._load_start(self._joined_at)
        except BaseException:
            self._close()
            raise

    def _load_start(self, data: bytes) -> None:
        state, start = _read(data), self._start
        self._position = Position(**state["position"])
        if start.takes_over:
            state["position"] |= {"data": None, "first_data": ""}
        if not self._is_checking_data:
            self._restore(state)

    @property
    def _is_checking_data(self) -> bool:
        """Whether this process only looks at its data, to find out whether a finished run was trained on them."""
        start = self._start
        if self._number is None or not (start.is_finished and start.is_earlier) or start.takes_over:
            return False
        return bool(self._position.first_data) and DATA not in process.learnt.get(str(self._number), {})

    @property
    def is_main(self) -> bool:
        """Whether this is the one process that should log and save. If it dies, another one takes over."""
        return self._peers.is_main and not self._is_checking_data

    def epochs(self, count: int) -> Iterator[int]:
        """Yield the numbers of the epochs that are left, up to `count` - 1. The run ends with this loop.

        Raises:
            RequestError: if the run has had its loop already.
        """
        if self._has_begun:
            raise RequestError("a run has one loop over its epochs. For a second phase, use `if epoch == …` inside it")
        self._has_begun, self._is_in_epochs, self._count = True, True, count
        try:
            if self._is_checking_data:
                # The data are known only inside the loop, which must not run if they are the same.
                process.hide_output()
                self._seed("epoch", 0)
                yield 0
                self._start_again({DATA: "none"})
            self._check_length()
            self._interruption = None if isinstance(self._peers, Alone) else Interruption(lambda: self._peers.is_main)
            while self._position.epoch < count and not (self._position.has_left or self._start.is_finished):
                self._seed("epoch", self._position.epoch)
                yield self._position.epoch
                if self._joined_at is not None:
                    raise RequestError("the epoch ended without `for step in run.steps(loader):`")
                self._position.epoch, self._position.index, self._position.data = self._position.epoch + 1, 0, None
            self._finish()
        except GeneratorExit:
            if _is_left_on_purpose():
                self.leave()
            raise
        finally:
            self._close()

    def _check_length(self, facts: dict[str, Any] | None = None) -> None:
        """Start again if the state of an earlier start has more epochs than this one, or has ended too early for it."""
        position, start = self._position, self._start
        if not start.is_earlier:
            return
        if position.epoch + (position.index > 0) > self._count and not start.takes_over:
            self._start_again({EPOCHS: str(self._count)} | (facts or {}))
        if start.is_finished and position.epoch < self._count and not position.has_left:
            self._start_again({"is_longer": True} | (facts or {}))
        if facts:
            self._start_again(facts)
        if start.is_finished and self.is_main:
            unchecked = "" if DATA in process.learnt.get(str(self._number), {}) else " Its data were not compared."
            log.warning(FINISHED, f"loop {self._number + 1} of this run" if self._number else "this run", unchecked)
        elif position.number and self.is_main:
            log.warning("continuing from the saved state, at step %d in epoch %d", position.number, position.epoch)

    def _start_again(self, facts: dict[str, Any]) -> NoReturn:
        """Tell the server more about this loop. That takes a new start, because the objects have another state now."""
        self._close()
        if self._number is None or facts.items() <= process.learnt.get(str(self._number), {}).items():
            raise RequestError(
                f"the saved state of this run has {'other data' if DATA in facts else 'another number of epochs'}. "
                "Give join another name, or start the script with `paramserver launch`"
            )
        process.start_again(self._number, facts)

    def leave(self) -> None:
        """End the loop early, as `break` does. `join` calls this for a loop that the script has not closed."""
        if self._has_begun and not (self._is_closed or self._is_in_parts or self._joined_at is not None):
            self._position.has_left = True
            self._finish()
        self._close()

    def _finish(self) -> None:
        with self._restarting():
            self._peers.finish(self)
        self.result = "" if self._number is None else self.digest().hex()
        # The following code may split data, and must do so alike whether this process has trained or not.
        self._seed("end")

    def _checkpoint(self) -> None:
        is_interrupted = self._interruption is not None and bool(self._interruption.number)
        with self._restarting():
            self._peers.checkpoint(self, is_interrupted)
        if is_interrupted:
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
                self._checkpoint()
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
        if self._is_checking_data:
            first = Batches(loader, self._shards, seed_of(self._position.seed, "order", 0))
            self._check_length({DATA: hashed(first.fingerprint() if len(first) else None)})
        is_earlier = self._joined_at is not None and self._start.is_earlier
        if self._joined_at is not None:
            self._load_start(self._joined_at)
            self._joined_at = None
        position = self._position
        self._opened_epoch = position.epoch
        self._batches = Batches(loader, self._shards, seed_of(position.seed, "order", position.epoch))
        if len(self._batches):
            own = self._batches.fingerprint()
            if (differing := _differences(own, position.data or own)) and is_earlier:
                self._start_again({DATA: hashed(own)})
            if differing:
                raise RequestError(OTHER_DATA.format("; ".join(differing)))
            position.data = position.data or own
            position.first_data = position.first_data if position.epoch else hashed(position.data)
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
            if self._number is None:
                raise FellBehind(f"{error}. Create the model again and call join, which continues the run") from None
            process.end()

    def _close(self) -> None:
        self._is_closed, self._joined_at = True, None
        if self._batches is not None:
            self._batches.close()
        self._peers.leave()
        for hook in self._hooks:
            hook.remove()
        if self._interruption is not None:
            self._interruption.close()

    def _state(self) -> dict[str, Any]:
        return self._objects.state() | {"position": asdict(self._position)}

    def digest(self) -> bytes:
        """Return a hash of the whole state: all objects that were passed to `join`, and the position in the run."""
        return digest(self._state())

    @property
    def origin(self) -> dict[str, str]:
        """What a later start must have in common with this one. The run uses this by itself."""
        return {DATA: self._position.first_data or "unknown", EPOCHS: str(self._count)} | written_files()

    def save(self) -> bytes:
        """Return the state. The run calls this by itself."""
        try:
            return dumps(self._state())
        except TypeError as error:
            raise RequestError(f"one of the objects of join holds a {error}, which cannot be saved") from None

    def load(self, data: bytes) -> None:
        """Take over a state that `save` has returned. The run calls this by itself."""
        self._restore(_read(data))

    def _restore(self, state: dict[str, Any]) -> None:
        try:
            self._objects.restore(state)
        except (RuntimeError, ValueError, KeyError) as error:
            raise StateError(f"the saved state does not fit the objects of join: {error}") from None
        self._position = Position(**state["position"])


def _read(data: bytes) -> Any:
    try:
        return loads(data)
    except Exception as error:
        raise StateError(f"the saved state cannot be read: {error}. To begin again, give the run a name") from error


def _differences(own: dict[str, Any], theirs: dict[str, Any]) -> list[str]:
    differing = [key for key, value in own.items() if None not in (value, theirs[key]) and value != theirs[key]]
    return [f"{key}: {own[key]} here, {theirs[key]} there" for key in differing]


def _is_left_on_purpose() -> bool:
    """Return whether the generator that calls this is being closed by `break` or `return`, and not by an exception.

    Python tells a generator neither. But these two statements drop the iterator with an instruction that cannot raise.
    """
    frame = inspect.currentframe()
    frame = frame and frame.f_back
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in ("POP_TOP", "POP_ITER")
