"""What all sections of a job have in common."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    PlainSerializer,
    WrapValidator,
    field_validator,
)
from pydantic_core import PydanticKnownError, to_json

from paramserver.wire.job.file_names import with_slashes, without_drive
from paramserver.wire.limits import MAX_COUNT, MAX_SETTING_CHARS


def is_custom(name: str) -> bool:
    """Return whether the value of a job key names a user's code rather than a built-in method or a file of data."""
    return ":" in without_drive(name)


def _custom_or_built_in(value: Any, check: Callable[[Any], Any]) -> Any:
    return with_slashes(value) if isinstance(value, str) and is_custom(value) else check(value)


#: Lets a key that names a built-in method also accept a user's class, such as `mine.py:Median`.
#: Not `str`: it runs signal handlers, and pydantic would turn their Ctrl-C or SIGTERM into an error of its own.
OR_CUSTOM = WrapValidator(_custom_or_built_in), PlainSerializer(str.__str__, return_type=str)

#: A key that can name a file.
FileName = Annotated[str, AfterValidator(with_slashes)]


def _file_or_share(value: Any) -> str | float:
    if isinstance(value, str):
        return with_slashes(value)
    if not isinstance(value, int | float):
        raise PydanticKnownError("string_type")
    if not 0 < value < 1:
        raise ValueError(f"{value} found; the name of data is expected, or a share between 0 and 1, such as 0.2")
    return float(value)


#: A key that names a file, or gives a share of the rows.
#: `PlainValidator` would add a serializer in Python, in which signal handlers can run; see `OR_CUSTOM`.
FileOrShare = Annotated[str | float, BeforeValidator(_file_or_share)]


class Section(BaseModel):
    """A section of the job file. It is immutable, and refuses wrong types and unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, allow_inf_nan=False)

    @field_validator("*")
    @classmethod
    def _fits_in_messages(cls, value: Any) -> Any:
        if isinstance(value, int) and abs(value) > MAX_COUNT:
            raise ValueError(f"the number is too large; the limit is {MAX_COUNT:,}")
        if isinstance(value, str) and len(value) > MAX_SETTING_CHARS:
            raise ValueError(f"the text has {len(value):,} characters; the limit is {MAX_SETTING_CHARS:,}")
        return value

    def __eq__(self, other: object) -> bool:
        """Compare the values of all keys, whether or not they were set explicitly."""
        return type(other) is type(self) and dict(self) == dict(other)

    @classmethod
    def default_of(cls, key: str) -> Any:
        """Return the format's default for a key; None if there is no such key, or it has no default."""
        field = cls.model_fields.get(key)
        return None if field is None or field.is_required() else field.get_default(call_default_factory=True)

    def non_defaults(self) -> dict[str, Any]:
        """Return the keys that differ from their defaults, with JSON-compatible values.

        Only these keys are sent and stored, so processes of other versions accept the job if they know all of them.
        For the same reason, a default can never change.
        """
        return self.model_dump(mode="json", exclude_defaults=True)

    def to_json(self) -> str:
        """Return `non_defaults` as JSON text."""
        # `model_dump_json` would turn a Ctrl-C or SIGTERM that arrives in `__eq__` into an error of its own.
        return to_json(self.non_defaults()).decode()
