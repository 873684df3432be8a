"""The object that `join` returns."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from typing import Any, Generic, TypeVar

from paramserver.torch.loop.data.loader import iterable_of
from paramserver.torch.loop.early_exit import script_frame
from paramserver.torch.loop.guards.bytecode import is_calling, line_of, loop_names
from paramserver.torch.loop.loop import Loop
from paramserver.torch.loop.main_first import broadcast_outside_loops
from paramserver.torch.loop.parts.step import Step
from paramserver.torch.loop.state.variables import Variables
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

T = TypeVar("T")

COUNTED_WARNING = (
    "{}: a restarted process skips the finished steps, but enumerate, zip and islice begin at 0 again, so anything "
    "that depends on their count would be wrong. Loop over run.steps itself, and use step.index"
)


class Iterations(Generic[T]):
    """An iterable with the length of another, if that has one."""

    def __init__(self, like: Any, begin: Callable[[], Iterator[T]]) -> None:
        self._like = like
        self._begin = begin

    def __iter__(self) -> Iterator[T]:
        # Nothing else refers to the generator, so `break` closes it even if a progress bar keeps this object.
        return self._begin()

    def __len__(self) -> int:
        return len(self._like)

    def __bool__(self) -> bool:
        return True


class Run:
    """A training run that any number of processes share. `paramserver.torch.join` returns it.

    Alone, a script computes what its plain loop does. Several processes stay equal if the loop keeps these rules:

    - Pass everything that the loop changes to `join`. Nothing else is saved, or sent to a late process.
    - Let the loop over the parts of a step change only gradients and `step.state`. Collect other results with `add`.
    - Write logs and files only if `is_main` is true. Do not let the training depend on it, except through `broadcast`.

    Args:
        open_loop: begins a loop, after a number of steps in earlier ones.
    """

    def __init__(self, open_loop: Callable[[int], Loop]) -> None:
        self._open_loop = open_loop
        self._last_loop = open_loop(0)
        #: How many loops each line of the script has begun.
        self._loops_per_line = Counter[str]()

    @property
    def _loop(self) -> Loop:
        """The current or last loop. An error that Python has kept from the script after `break` is raised here."""
        if self._last_loop.error is not None:
            raise self._last_loop.error
        return self._last_loop

    @property
    def is_main(self) -> bool:
        """Whether this is the one process that should log and save. If it dies, another one takes over."""
        return self._loop.ask_is_main()

    @property
    def shards(self) -> int:
        """The number of parts of a batch."""
        return self._loop.state.shards

    def epochs(self, start: int, stop: int | None = None, /) -> Iterable[int]:
        """Return the numbers of the epochs that are left. As with `range`, write `epochs(10)` or `epochs(1, 11)`.

        Raises:
            RequestError: inside another loop of this run.
        """
        numbers = range(start) if stop is None else range(start, stop)
        return Iterations(numbers, lambda: self._next_loop().epochs(numbers))

    def _next_loop(self) -> Loop:
        if self._loop.is_closed:
            self._last_loop = self._open_loop(self._loop.state.position.number)
        elif self._loop.has_begun:
            raise RequestError("run.epochs cannot be nested. Inside it, use `range`, and call run.steps each time")
        line = line_of(script_frame())
        self._loops_per_line[line] += 1
        if self._loops_per_line[line] == 3 and not self._loop.is_alone:
            log.warning("%s: this line saves a separate state each time. Use run.epochs for the outer loop", line)
        return self._loop

    def steps(self, data: Iterable[Any] | int) -> Iterable[Step]:
        """Return the steps that are left, one for each batch. The result has a length if `data` has one.

        Args:
            data: a `DataLoader`, any iterable of batches, or a number of steps for a loop that draws its own batches
                and passes them to `Step.split`. Every process needs the same data.

        Raises:
            RequestError: if the data cannot be divided, or differ from those of the other processes.
            JobFailed: if the job was stopped.
        """
        batches = iterable_of(data)
        return Iterations(batches, lambda: self._steps(batches, is_wrapped=is_calling(script_frame())))

    def _steps(self, data: Iterable[Any], is_wrapped: bool) -> Iterator[Step]:
        if _is_progress_bar(data):
            yield from _with_progress_bar(data, lambda batches: self._steps(batches, is_wrapped))
            return
        frame = script_frame()
        # With a progress bar between `enumerate` and the steps, only the loop's second variable shows the count.
        if not self._loop.is_alone and (is_wrapped or len(loop_names(frame.f_code, frame.f_lasti).targets) > 1):
            warn_once(log, COUNTED_WARNING.format(line_of(frame)))
        if self._loop.has_begun and not self._loop.is_closed:
            yield from self._loop.steps(data)
            return
        loop = self._next_loop()
        with closing(loop.epochs(range(1), has_code=False)) as epochs:
            for _ in epochs:
                try:
                    yield from loop.steps(data)
                except (Exception, KeyboardInterrupt, SystemExit):
                    # Close the loop first, or a data loading error would look like the normal end of an `islice`.
                    loop.close()
                    raise

    def add(self, variables: Variables, /, **values: Any) -> None:
        """Add values to `Variables` in every process, as in `run.add(totals, correct=hits, rows=len(y))`.

        In the loop over a step's parts or over `divide`, the values of all processes are added when that loop ends.
        Each counts once, even if a process dies.

        Args:
            variables: one of the objects of `join`.
            values: numbers, or tensors or arrays with the same shape in every part. Lists are joined, in the order
                of the rows.

        Raises:
            RequestError: if the variables were not passed to `join`, or lack one of the names.
        """
        self._loop.inner.add(variables, values)

    def divide(self, data: Iterable[T] | int) -> Iterable[T]:
        """Return this process's share of some batches, for a validation. Collect the results with `add`.

        Batches stay whole. Before and after the training loop, every process gets all of them.

        Raises:
            RequestError: if the loop changes the model, or collects its results in plain variables.
        """
        batches = iterable_of(data)
        if _is_progress_bar(batches):
            return _with_progress_bar(batches, self._loop.divide)
        return Iterations(None, lambda: self._loop.divide(batches))

    def broadcast(self, value: T) -> T:
        """Return the main process's value in every process, as in `if run.broadcast(time.time() > deadline): break`.

        All processes must make the call. If the main process dies before it, another one decides.

        Args:
            value: numbers, text, or numeric tensors and arrays, in any lists and dicts. Shapes and dtypes are kept.

        Raises:
            RequestError: inside the loop over a step's parts, or if only some processes make the call.
        """
        loop = self._loop
        shared: T = broadcast_outside_loops(value, loop) if loop.is_closed else loop.broadcast(value)
        return shared

    def digest(self) -> bytes:
        """Return a hash of the whole state: all objects that were passed to `join`, and the position in the run."""
        return self._loop.state.digest()


def _is_progress_bar(data: Any) -> bool:
    return type(data).__module__.startswith("tqdm")


def _with_progress_bar(bar: Any, begin: Callable[[Any], Iterator[T]]) -> Iterator[T]:
    """Iterate over what is inside `tqdm(loader)`, so that a process loads only its own rows."""
    with bar:
        for item in begin(bar.iterable):
            yield item
            bar.update()
