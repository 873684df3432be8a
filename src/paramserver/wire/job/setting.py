"""Declares a key of a job: what it changes, and which kinds of job, modes and processes use it.

These rules follow from the declarations:

- A job refuses a key of another kind of job. See `Job`.
- A model gives up its default method for a key that the method does not support, unless the key has its default or
  belongs to another mode. See `tabular.solvers`.
- A job can continue unless a key differs that changes the result. See `identity`.
- `paramserver set` changes the keys that declare `can_set`. See `Job.with_changes`.
- A worker gets only jobs whose keys it implements. See `wire.transport.features`.
- docs/job-file.md shows the declarations. `python -m docs.generate` writes its tables.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, Flag, auto
from functools import cache
from typing import Any

from pydantic import Field

from paramserver.wire.job.section import Section, is_custom


class Changes(Enum):
    """What a key changes."""

    #: A job with another value is another experiment.
    RESULT = "result"
    #: A job can continue with a higher value.
    LENGTH = "length"
    #: A job can continue with any value.
    OPERATION = "operation"


class Kind(Flag):
    """The kinds of job, and the methods that support only some keys. A job has one kind, and any of the methods."""

    #: A job that reads a table: with a built-in model, the user's own `Model`, or a PyTorch module.
    MODEL = auto()
    #: A job with a PyTorch module or a JAX function that gets its data unchanged, such as tensors.
    MODULE = auto()
    PROGRAM = auto()
    #: Differential privacy.
    PRIVATE = auto()
    LBFGS = auto()
    #: Local steps of a model with tables, which learns example by example. It is the default of the sparse models. A
    #: user who asks for it by name can still combine it with any key of the server.
    ONLINE = auto()


class Reader(Enum):
    """The processes that have to implement a key."""

    #: Only the server or the client. Also for a key that is part of another key's feature.
    SERVER = auto()
    #: The workers of jobs that set the key. It is an optional feature of a worker.
    WORKER = auto()
    #: All workers, including those in other languages. Adding such a key changes the protocol.
    EVERY_WORKER = auto()


RESULT, LENGTH, OPERATION = Changes
MODEL, MODULE, PROGRAM, PRIVATE, LBFGS, ONLINE = Kind
SERVER, WORKER, EVERY_WORKER = Reader

#: Job files and `train`.
JOB = MODEL | MODULE
ALL_METHODS = PRIVATE | LBFGS | ONLINE

#: The modes that a key can be declared for. `weighted` is `async` with that key, and `custom` is a user's class.
MODES = ("sync", "async", "weighted", "ssp", "custom")
OUTSIDE_SYNC = MODES[1:]

_DEFAULT_REASONS = {
    MODEL: "does not apply to a job with a model: leave it out",
    MODULE: "is for tabular data, but this model gets its data unchanged: leave it out, and preprocess the data "
    "first or in a Dataset",
    PROGRAM: "needs a model or data, but here your program computes the gradients: do this in your loop",
    PRIVATE: "a private job does not support it",
    LBFGS: "lbfgs needs the exact loss and gradient of all rows, and stops by itself",
    ONLINE: "the model takes these steps itself",
}


@dataclass(frozen=True, eq=False)
class Declaration:
    """The declaration of a key; see `setting`."""

    changes: Changes
    kinds: Kind
    reader: Reader
    modes: tuple[str, ...]
    can_set: bool
    is_option: bool
    is_provisional: bool
    reasons: Mapping[Kind, str]

    def why_refused(self, kind: Kind) -> str:
        """Return why a kind of job, or a method, cannot use the key; empty if it can."""
        return "" if kind in self.kinds else self.reasons.get(kind, _DEFAULT_REASONS[kind])

    def has_effect(self, mode: Any, weighted: Any = False) -> bool:
        """Return whether the key has an effect with these values of `train.mode` and `train.weighted`."""
        if weighted is True and mode == "async":
            return "weighted" in self.modes
        return ("custom" if is_custom(str(mode)) else mode) in self.modes


def setting(
    default: Any,
    changes: Changes,
    kinds: Kind,
    reader: Reader,
    *,
    modes: tuple[str, ...] = MODES,
    can_set: bool = False,
    is_option: bool = False,
    is_provisional: bool = False,
    why_not: Mapping[Kind, str] | None = None,
    **bounds: Any,
) -> Any:
    """Return the field of a key, with its declaration.

    Args:
        default: the value in a job that lacks the key; `...` if the key is required.
        changes: what the key changes.
        kinds: the kinds of job and the methods that use the key. Begin with `JOB`, and add another only once the key
            works with it. For example, a program computes its own gradients, so it skips most of the worker's code.
        reader: the processes that have to implement the key.
        modes: the modes in which the key has an effect.
        can_set: whether `paramserver set` can change the key while the job runs.
        is_option: whether the key belongs only to the optimizers that list it.
        is_provisional: whether a later release may change or remove the key. A new key begins as provisional.
        why_not: the reason for refusing the key, by kind, where the general reason does not fit.
        bounds: as for `pydantic.Field`.
    """
    if unknown := set(modes) - set(MODES):
        raise TypeError(f"a key is declared for the mode {min(unknown)!r}, but the modes are {', '.join(MODES)}")
    field = Field(default, **bounds)
    field.metadata.append(Declaration(changes, kinds, reader, modes, can_set, is_option, is_provisional, why_not or {}))
    return field


class SettingsSection(Section):
    """A section whose keys users set. Each of its fields must come from `setting`."""

    @classmethod
    def __pydantic_init_subclass__(cls, **_: Any) -> None:
        declarations(cls)


@cache
def declarations(section: type[SettingsSection]) -> dict[str, Declaration]:
    """Return the declaration of each key of a section.

    Raises:
        TypeError: if a field has none.
    """
    by_key = {}
    for key, field in section.model_fields.items():
        declared = [each for each in field.metadata if isinstance(each, Declaration)]
        if not declared:
            raise TypeError(
                f"{section.__name__}.{key} does not declare what it changes and who uses it: define it with "
                "setting(default, changes, kinds, reader) from paramserver.wire.job.setting"
            )
        by_key[key] = declared[0]
    return by_key
