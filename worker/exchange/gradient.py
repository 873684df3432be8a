"""A gradient as a job or a program hands it to the exchange."""

from __future__ import annotations

from dataclasses import dataclass

from paramserver.wire.tensors.layout import Array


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
    #: Whether `DistinctKeys.gather` has already merged the table rows, and they are known to be finite.
    is_gathered: bool = False

    @property
    def scale(self) -> float:
        """The factor that turns the arrays into the sums that are pushed."""
        return self.denominator or self.samples
