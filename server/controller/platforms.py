"""The platforms on which a job was computed. If their arithmetic differs, θ is not bitwise reproducible."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Self

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.security.printable import printable

#: Maximum number of platforms that a job records.
MAX_PLATFORMS = 8
#: Maximum number of characters in a field of a platform.
MAX_FIELD_LENGTH = 200


class Platform(NamedTuple):
    """A worker's system and library versions, and a fingerprint of its arithmetic."""

    system: str
    versions: str
    arithmetic: str
    #: The first worker that has reported it.
    worker: str

    @classmethod
    def of(cls, message: pb.Platform, worker: str) -> Self:
        """Return what a worker has reported, short and printable."""
        fields = message.system, message.versions, message.arithmetic, worker
        return cls(*(printable(field[:MAX_FIELD_LENGTH]) for field in fields))

    def to_proto(self) -> pb.Platform:
        """Return the message."""
        return pb.Platform(system=self.system, versions=self.versions, arithmetic=self.arithmetic)


def with_platform(known: Sequence[Platform], new: Platform) -> Sequence[Platform]:
    """Return one platform for each arithmetic; the same object if `new` adds nothing."""
    is_new = bool(new.arithmetic) and all(each.arithmetic != new.arithmetic for each in known)
    return (*known, new) if is_new and len(known) < MAX_PLATFORMS else known


def why_unrepeatable(platforms: Sequence[Platform], job: Job) -> str:
    """Explain that workers compute differently; empty if they do not, or if results depend on timing anyway."""
    if len(platforms) < 2 or job.train.mode != "sync" or job.train.backup_workers:
        return ""
    first, second = platforms[:2]
    is_described_alike = first[:2] == second[:2]
    other = "the same, but another processor or other settings" if is_described_alike else "; ".join(second[:2])
    return (
        f"workers compute differently, so the result cannot be repeated bit for bit: {first.worker} has "
        f"({'; '.join(first[:2])}), and {second.worker} has ({other}). This affects only rounding. "
        "docs/guarantees.md#the-same-bits shows how to make them agree"
    )
