"""Keeps the layers that a loop has frozen through restarts, although `if epoch == 2: unfreeze()` does not run again.

Each push tells the server what is frozen, as its position. A rank that continues elsewhere than after its last push
takes the flags from there. Code that follows a push is never repeated, so its changes must not last.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping

from torch import nn

from paramserver.torch.adapter.embeddings.tables import Tables
from paramserver.wire.errors import ModelError


class Freezing:
    """The `requires_grad` of the parameters and tables that were trainable at `connect`."""

    def __init__(self, parameters: Mapping[str, nn.Parameter], tables: Tables) -> None:
        # Sorted, because a job continues with a model that has its layers in another order.
        self._parameters = dict(sorted(parameters.items()))
        self._tables = tables
        self._names = [*self._parameters, *sorted(tables.weights)]
        #: The flags when the loop began, which an empty position stands for; None until then.
        self._first: bytes | None = None
        #: Whether the loop has ever changed them.
        self.is_used = False
        #: The flags at the last push.
        self._pushed = b""
        #: The flags when the next epoch or step began; None until then.
        self._resumed: bytes | None = None

    def _flags(self) -> bytes:
        frozen = self._tables.frozen()
        dense = [each.requires_grad for each in self._parameters.values()]
        return bytes(dense + [name not in frozen for name in self._names[len(dense) :]])

    def position(self, stored: str) -> str:
        """Return the position for a push; empty if the one that the server has `stored` is still right.

        Raises:
            ModelError: if a change that has followed the last push is still in force.
        """
        flags = self._flags()
        if self._resumed is not None and self._resumed != self._pushed:
            for name, old, late, new in zip(self._names, self._pushed, self._resumed, flags, strict=True):
                if old != late == new:
                    raise ModelError(
                        f"the loop freezes or unfreezes {name} after run.push, which a restarted rank would miss: do "
                        "this at the top of the next epoch or step instead, or between backward() and run.push"
                    )
        self.is_used |= flags != self._first
        self._pushed, self._resumed = flags, None
        position = base64.b64encode(zlib.compress(flags)).decode() if self.is_used else stored
        return "" if position == stored else position

    def restore(self, position: str) -> None:
        """Set the flags as they were at the push that has this position."""
        if self._first is None:
            self._first = self._flags()
        self.is_used |= bool(position)
        self._pushed = zlib.decompress(base64.b64decode(position)) if position else self._first
        self._resumed = self._pushed
        flags = dict(zip(self._names, self._pushed, strict=True))
        for name, parameter in self._parameters.items():
            parameter.requires_grad_(bool(flags[name]))
        self._tables.freeze([name for name in self._tables.weights if not flags[name]])

    def note_late_changes(self) -> None:
        """Note the flags that the code after the last push has left. Call this when an epoch or a step begins."""
        if self._resumed is None:
            self._resumed = self._flags()
