"""States, causes and topics: protobuf enums on the wire, lower-case strings in Python and JSON."""

from __future__ import annotations

from enum import StrEnum
from typing import Any, Literal, NamedTuple

from google.protobuf.descriptor import EnumDescriptor

JobState = Literal[
    "idle", "waiting", "statistics", "initialise", "train", "done", "failed", "stopped", "refused", "following"
]
#: Why a job is done or stopped; empty in its other states.
Cause = Literal[
    "",
    "steps",
    "converged",
    "stalled",
    "target",
    "missed_target",
    "validation",
    "time",
    "request",
    "interrupt",
    "abandoned",
    "program",
]
#: Which error ended a job or a worker's part in it, see `errors.failure`.
FailureKind = Literal["", "job", "data", "model", "not_finite"]
WorkerState = Literal["ready", "silent", "stuck", "slow", "failed", "left", "died"]
WorkerActivity = Literal["", "computes", "waits", "finished"]
#: What a warning about a job's result is about. The engine never stores "failed", which follows from the job's state.
Topic = Literal["diverged", "stalled", "no_gain", "never_pushed", "trained_alone", "fallback", "failed"]


class Phase(StrEnum):
    """The phases of a job on a server, in order. A job ends in one of the last three. Each value is a `JobState`."""

    #: The workers report statistics of their shards. A program leaves this phase at once.
    STATISTICS = "statistics"
    #: One worker sends the first θ.
    INITIALISE = "initialise"
    TRAIN = "train"
    DONE = "done"
    STOPPED = "stopped"
    FAILED = "failed"


#: The phases of a job that has ended.
FINAL_PHASES = frozenset({Phase.DONE, Phase.STOPPED, Phase.FAILED})

#: The phases in which a job has a θ that can be saved.
SAVED_PHASES = frozenset({Phase.TRAIN, Phase.DONE, Phase.STOPPED})


class Ending(NamedTuple):
    """Why training ends: a machine-readable cause and a human-readable reason."""

    cause: Cause
    reason: str


def to_enum(enum: Any, word: str) -> Any:
    """Return the value of an enum such as `pb.JobState` by lower-case name. The empty string means unspecified."""
    return enum.Value(_prefix(enum.DESCRIPTOR) + word.upper()) if word else 0


def enum_name(enum: Any, value: int) -> Any:
    """Return the lower-case name of an enum value; empty if the value is unspecified or from a newer release."""
    descriptor = getattr(enum, "DESCRIPTOR", enum)
    entry = descriptor.values_by_number.get(value) if value else None
    return "" if entry is None else entry.name.removeprefix(_prefix(descriptor)).lower()


def _prefix(enum: EnumDescriptor) -> str:
    return str(enum.values_by_number[0].name.removesuffix("UNSPECIFIED"))


def name_of_end(state: str, cause: str) -> str:
    """Return the word that messages use for a job that has ended: "done", "failed", "stopped" or "paused".

    A paused job was stopped with the cause `abandoned`, and continues when a worker returns.
    """
    return "paused" if cause == "abandoned" else state


def describe_rollback(from_version: int, to_version: int) -> str:
    """Return the words that follow the name of a job whose servers have returned to an earlier version of θ."""
    return f"has gone back from version {from_version} to the saved version {to_version}"
