"""What all sections of a job have in common."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pydantic import BaseModel, ConfigDict, PlainSerializer, WrapValidator

from paramserver.wire.methods import is_own


def _own_or_built_in(value: Any, check: Callable[[Any], Any]) -> Any:
    return value if isinstance(value, str) and is_own(value) else check(value)


#: Lets a key that names a built-in method also accept a user's class, such as `mine.py:Median`.
OR_OWN = WrapValidator(_own_or_built_in), PlainSerializer(str, return_type=str)


class Section(BaseModel):
    """A section of the job file. It is immutable, and refuses wrong types and unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    def __eq__(self, other: object) -> bool:
        """Compare the values of all keys, whether or not they were set explicitly."""
        return type(other) is type(self) and dict(self) == dict(other)

    def non_defaults(self) -> dict[str, Any]:
        """Return the keys that differ from their defaults, with JSON-compatible values.

        Only these keys are sent and stored, so processes of other versions accept the job if they know all of them.
        For the same reason, a default can never change.
        """
        return self.model_dump(mode="json", exclude_defaults=True)

    def to_json(self) -> str:
        """Return `non_defaults` as JSON text."""
        return self.model_dump_json(exclude_defaults=True)
