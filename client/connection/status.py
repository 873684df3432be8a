"""The status of a server as Python sees it: the fields of `StatusResponse`, with lower-case words for its enums."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.states import Cause, FailureKind, JobState, WorkerActivity, WorkerState, enum_name

if TYPE_CHECKING:
    # Type checkers see each view as a subclass of its message that overrides the types of some fields.
    _Job = pb.StatusResponse
    _Worker = pb.WorkerStatus
    _Summary = pb.JobSummary
else:

    class _View:
        def __getattr__(self, name: str) -> Any:
            if name.startswith("_") or name == "message":
                raise AttributeError(name)
            value = getattr(self.message, name)
            field = self.message.DESCRIPTOR.fields_by_name.get(name)
            return value if field is None or field.enum_type is None else enum_name(field.enum_type, value)

        def __eq__(self, other: object) -> bool:
            return type(other) is type(self) and self.message == other.message

        __hash__ = None

        def __repr__(self) -> str:
            return repr(self.message)

    _Job = _Worker = _Summary = _View


class WorkerStatus(_Worker):
    """A worker in a `Status`."""

    state: WorkerState  # type: ignore[assignment]
    activity: WorkerActivity  # type: ignore[assignment]

    def __init__(self, message: pb.WorkerStatus) -> None:
        self.message = message


class JobSummary(_Summary):
    """A job in the list of a server. The .proto explains the fields of `message`."""

    state: JobState  # type: ignore[assignment]
    cause: Cause  # type: ignore[assignment]

    def __init__(self, message: pb.JobSummary) -> None:
        self.message = message


class Status(_Job):
    """The state of a server and its job, such as `state == "train"`. The .proto explains the fields of `message`."""

    state: JobState  # type: ignore[assignment]
    cause: Cause  # type: ignore[assignment]
    failure: FailureKind  # type: ignore[assignment]

    def __init__(self, message: pb.StatusResponse | None = None) -> None:
        self.message = pb.StatusResponse() if message is None else message

    @property
    def warnings(self) -> list[str]:  # type: ignore[override]
        """Why the result may be poor. `message.warnings` also has the topic of each text."""
        return [warning.text for warning in self.message.warnings]

    @property
    def workers(self) -> list[WorkerStatus]:  # type: ignore[override]
        """The connected workers."""
        return [*map(WorkerStatus, self.message.workers)]

    @property
    def left(self) -> list[WorkerStatus]:  # type: ignore[override]
        """The last workers that have left or died."""
        return [*map(WorkerStatus, self.message.left)]
