"""A gradient as a job or a program hands it to the exchange."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from paramserver.wire.tensors.layout import Array
from paramserver.worker.exchange.row_bundles import BundleRows


@dataclass(slots=True)
class Gradient:
    """Mean loss and mean gradient over `samples` examples."""

    loss: float
    arrays: dict[str, Array]
    samples: int
    #: The number by which the loss was divided, see `Push.denominator`; None if the loss is a mean over the examples.
    denominator: float | None = None
    #: The tensors are already in the buffer for the push, times `scale`. `arrays` holds only table rows.
    is_packed: bool = False
    #: The gradients of distinct rows times `scale`, if they are ready to be sent. All values are then finite.
    rows: Sequence[BundleRows] | None = None
    #: See `Push.skipped` and `Push.position`.
    skipped: Sequence[int] = ()
    position: str = ""

    @property
    def scale(self) -> float:
        """The factor that turns the arrays into the sums that are pushed."""
        return self.denominator or self.samples
