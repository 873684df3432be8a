"""Notices what an inner loop changes or passes on besides its gradient. Each process sees only some of the parts."""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import chain
from typing import Any

import torch

from paramserver.torch.loop.early_exit import script_frame
from paramserver.torch.loop.guards.bytecode import line_of, only_overwrites
from paramserver.torch.loop.guards.variables import Watch, changed, listed, summary, variable_of
from paramserver.torch.loop.parts.step import BatchPart
from paramserver.torch.loop.state.layers import plain_attributes, version_of
from paramserver.torch.loop.state.objects import Objects
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

#: The guards take time, so they examine the first inner loops, and then one in a prime number of them.
_FIRST, _EVERY = 6, 61

_ADD = "with run.add(totals, name=value), where totals are Variables that you pass to join"

# Each of these is completed with a line of the script and a list of names.
_CARRIED = (
    "{}: the inner loop changes {}, but sees only this process's parts of the batch. Add up counts and metrics "
    f"{_ADD}. Keep a hidden state in step.state, draw random numbers from the global generators, and move anything "
    "else out of the inner loop"
)
_USED_AFTER = (
    "{}: the code after the inner loop uses {} from only some parts of the batch. Use step.loss for the loss, compute "
    f"a tensor again in a second inner loop, and collect other values {_ADD}"
)
_VALIDATED = f"{{}}: only this process's batches of run.divide reach {{}}. Collect values {_ADD}"
_ADDED_MEAN = (
    "{}: run.add gets the mean loss of a part as {}, so the total grows with the number of parts. Multiply it by "
    "step.rows, and divide the total by all rows"
)


class PartGuard:
    """Examines some of the inner loops of a run that has several parts."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._loops = self._equal_losses = 0
        self._is_examining = False
        #: The part that is being examined, and the index of its step.
        self._part: BatchPart | None = None
        self._index = 0
        #: In how many parts each variable has changed. Once may be a lazy initialisation.
        self._changes = Counter[str]()
        #: The warnings so far, each with a name that it has listed.
        self._reported: set[tuple[str, str]] = set()

    def begin(self, index: int, sizes: list[int], shards: int) -> None:
        """Begin an inner loop in the step with this index."""
        self._loops += 1
        self._index = index
        # A script may behave differently from some epoch on.
        self._is_examining = self._loops <= _FIRST or not self._loops % _EVERY or not index
        if not index and len(sizes) < shards:
            warn_once(
                log,
                f"a batch of {sum(sizes)} rows fills only {len(sizes)} of {shards} parts, so processes are idle. "
                "batch_size is the total for all processes, and a part has at least two rows",
            )

    def end(self, losses: list[float]) -> None:
        """End an inner loop with the losses of all its parts."""
        if self._loops <= _FIRST and len({*losses}) == 1 and 0 < abs(losses[0]) < math.inf:
            self._equal_losses += 1
        if self._equal_losses == _FIRST // 2:
            warn_once(
                log,
                "all parts have the same loss, so they probably have the same rows, which run.add and a sum then count "
                "several times. Divide a batch of your own with `for x, y in step.split(batch):`",
            )

    def check_added(self, values: dict[str, Any]) -> None:
        """Warn if `run.add` gets the loss of an examined part, unless the call also counts the parts to divide by."""
        part = self._part
        if part is None or len(part.sizes) == 1 or any(type(each) is int and each == 1 for each in values.values()):
            return
        means = [name for name, value in values.items() if _is_among(value, part.losses)]
        self._warn(_ADDED_MEAN, line_of(script_frame()), means)

    def _warn(self, text: str, line: str, names: Iterable[str]) -> None:
        """Give one warning for all names that this warning has not listed before."""
        if new := [name for name in dict.fromkeys(names) if (text, name) not in self._reported]:
            self._reported.update((text, name) for name in new)
            warn_once(log, text.format(line, listed(new)))

    @contextmanager
    def examining(self, part: BatchPart) -> Iterator[None]:
        """Examine the part that the user's loop computes in this block.

        Raises:
            RequestError: if it changes the objects of `join`, or passes a tensor to the next part.
        """
        with self._comparing(part) if self._is_examining else nullcontext():
            yield
        if len(part.sizes) > 1 and not part.losses and torch.is_grad_enabled():
            warn_once(
                log,
                f"{line_of(script_frame())}: a part has skipped step.backward. Call it instead of loss.backward(), so "
                "that the loss can be checked. To skip a short batch, use drop_last=True, because len(x) is the size "
                "of a part. To skip a step, check step.loss after the inner loop, and zero the gradients. Put an inner "
                "loop without a loss under torch.no_grad()",
            )

    @contextmanager
    def _comparing(self, part: BatchPart) -> Iterator[None]:
        gradients: list[object] = []
        part.after_backward = lambda: gradients.append([_bits(p.grad) for p in part.parameters()])
        watch = Watch(self._objects)
        objects = self._objects_summary()
        attributes = self._attributes()
        names = {*chain(*self._objects.tensors())}
        self._part = part
        yield
        self._part = None
        if created := {*chain(*self._objects.tensors())} - names:
            name = min(created)
            warn_once(
                log,
                f"{watch.line}: the inner loop creates {name}. That is fine for a cache. If its values depend on the "
                "data or are random, call the model once before join",
            )
        self._check_objects(watch, objects, "Change it before or after the inner loop")
        part.after_backward()
        # The reference cycle would keep the gradients until garbage collection.
        part.after_backward = None
        if len(gradients) > 1 and gradients[-1] != gradients[-2]:
            warn_once(
                log,
                f"{watch.line}: the inner loop changes gradients after step.backward, when they still cover only one "
                "part. Clip or scale them after the inner loop",
            )
        paths = [*watch.changed(), *changed(attributes, self._attributes())]
        self._changes.update(paths)
        carried = [path for path in paths if self._changes[path] > 1]
        if hidden_states := [path for path in carried if _is_hidden_state(watch, variable_of(path))]:
            raise RequestError(_CARRIED.format(watch.line, listed(hidden_states)))
        self._warn(_CARRIED, watch.line, carried)
        used_after = [name for name in sorted(watch.names.read_after) if self._depends_on_part(watch.values.get(name))]
        self._warn(_USED_AFTER, watch.line, used_after)

    def _depends_on_part(self, value: object) -> bool:
        # `run.steps(count)` gives all parts the index.
        return not isinstance(value, str | None) and (type(value) is not int or value != self._index)

    @contextmanager
    def examining_validation(self) -> Iterator[None]:
        """Examine this process's share of `run.divide`.

        Raises:
            RequestError: if it changes the objects of `join`, or adds to a plain variable.
        """
        watch = Watch(self._objects)
        objects = self._objects_summary(has_buffers=True)
        attributes = self._attributes()
        yield
        self._check_objects(watch, objects, "Call model.eval() first, or use a plain loop", has_buffers=True)
        paths = [*watch.changed(), *changed(attributes, self._attributes()), *sorted(watch.names.read_after)]
        sums = watch.names.assigned & watch.names.read
        if totals := [path for path in paths if path in sums or isinstance(watch.values.get(path), list)]:
            raise RequestError(_VALIDATED.format(watch.line, listed(dict.fromkeys(totals))))
        self._warn(f"{_VALIDATED}, or validate without run.divide", watch.line, paths)

    def end_validation(self, has_added: bool) -> None:
        """Warn if no process has called `run.add` in `run.divide`, as in a comprehension."""
        if not has_added:
            line = line_of(script_frame())
            warn_once(log, f"{line}: run.divide gives this process only some of the batches. Collect values {_ADD}")

    def _objects_summary(self, has_buffers: bool = False) -> dict[str, object]:
        objects = self._objects
        parameters, buffers = objects.tensors()
        found: dict[str, object] = {name: _bits(p) for name, p in parameters.items()}
        if has_buffers:
            kept = {n: each for n, each in buffers.items() if each[1] not in each[0]._non_persistent_buffers_set}
            found |= {name: _bits(getattr(*each)) for name, each in kept.items()}
            found |= {f"{name}.grad": None if p.grad is None else version_of(p.grad) for name, p in parameters.items()}
        for name, each in objects.others.items():
            if name not in objects.optimizers:
                own = each.state_dict()
                found |= summary({f"{name}.{k}": v for k, v in own.items()} if isinstance(own, dict) else {name: own})
        return found

    def _check_objects(self, watch: Watch, before: dict[str, object], remedy: str, has_buffers: bool = False) -> None:
        for path in changed(before, self._objects_summary(has_buffers)):
            raise RequestError(
                f"{watch.line}: this loop changes {path}, but each process runs only some of its iterations. "
                + (f"Add up values {_ADD}" if path.startswith("Variables") else remedy)
            )

    def _attributes(self) -> dict[str, object]:
        """Summarise the layers' plain attributes, except those that a forward pass or its hooks only write."""
        return summary(
            {
                f"{path}.{name}": value
                for path, layer in self._objects.layers.all().items()
                if not layer._forward_pre_hooks
                for name, value in plain_attributes(layer).items()
                if not only_overwrites(type(layer), name)  # type: ignore[arg-type, unused-ignore]
            }
        )


def _is_among(value: Any, losses: list[float]) -> bool:
    if isinstance(value, list) and len(value) == 1:
        value = value[0]
    is_scalar = isinstance(value, float) or getattr(value, "shape", None) == ()
    # A count may equal a loss of 0 by chance.
    return is_scalar and float(value) % 1 > 0 and float(value) in losses


def _is_hidden_state(watch: Watch, name: str) -> bool:
    value = watch.values.get(name)
    while isinstance(value, tuple | list) and value:
        value = value[0]
    return name in watch.names.assigned and isinstance(value, torch.Tensor) and value.dim() > 1


def _bits(tensor: Any) -> object:
    """Return a sum of a tensor's bits, which its device computes in one pass. `_version` misses changes of `.data`."""
    if tensor is None or tensor.layout != torch.strided:
        return None
    kind = {1: torch.int8, 2: torch.int16, 4: torch.int32}.get(tensor.element_size(), torch.int64)
    return int(tensor.detach().view(kind).sum(dtype=kind))
