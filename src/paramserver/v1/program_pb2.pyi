from paramserver.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class OpenProgramRequest(_message.Message):
    __slots__ = ("name", "job_json", "user", "finished_ok", "held_job_ids", "sets_reduce")
    NAME_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    FINISHED_OK_FIELD_NUMBER: _ClassVar[int]
    HELD_JOB_IDS_FIELD_NUMBER: _ClassVar[int]
    SETS_REDUCE_FIELD_NUMBER: _ClassVar[int]
    name: str
    job_json: str
    user: str
    finished_ok: bool
    held_job_ids: _containers.RepeatedScalarFieldContainer[str]
    sets_reduce: bool
    def __init__(self, name: _Optional[str] = ..., job_json: _Optional[str] = ..., user: _Optional[str] = ..., finished_ok: bool = ..., held_job_ids: _Optional[_Iterable[str]] = ..., sets_reduce: bool = ...) -> None: ...

class OpenProgramResponse(_message.Message):
    __slots__ = ("job_id", "job_json")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    job_json: str
    def __init__(self, job_id: _Optional[str] = ..., job_json: _Optional[str] = ...) -> None: ...

class PollProgramRequest(_message.Message):
    __slots__ = ("job_id", "shards", "not_finite")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    NOT_FINITE_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    shards: _containers.RepeatedScalarFieldContainer[int]
    not_finite: NotFinite
    def __init__(self, job_id: _Optional[str] = ..., shards: _Optional[_Iterable[int]] = ..., not_finite: _Optional[_Union[NotFinite, _Mapping]] = ...) -> None: ...

class NotFinite(_message.Message):
    __slots__ = ("theta", "is_infinite")
    THETA_FIELD_NUMBER: _ClassVar[int]
    IS_INFINITE_FIELD_NUMBER: _ClassVar[int]
    theta: float
    is_infinite: bool
    def __init__(self, theta: _Optional[float] = ..., is_infinite: bool = ...) -> None: ...

class PollProgramResponse(_message.Message):
    __slots__ = ("state", "reason", "clocks", "rollback", "version", "warnings", "init_sha256", "has_exploded")
    class ClocksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CLOCKS_FIELD_NUMBER: _ClassVar[int]
    ROLLBACK_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    WARNINGS_FIELD_NUMBER: _ClassVar[int]
    INIT_SHA256_FIELD_NUMBER: _ClassVar[int]
    HAS_EXPLODED_FIELD_NUMBER: _ClassVar[int]
    state: _common_pb2.JobState
    reason: str
    clocks: _containers.ScalarMap[int, int]
    rollback: _common_pb2.Rollback
    version: int
    warnings: _containers.RepeatedCompositeFieldContainer[_common_pb2.ResultWarning]
    init_sha256: str
    has_exploded: bool
    def __init__(self, state: _Optional[_Union[_common_pb2.JobState, str]] = ..., reason: _Optional[str] = ..., clocks: _Optional[_Mapping[int, int]] = ..., rollback: _Optional[_Union[_common_pb2.Rollback, _Mapping]] = ..., version: _Optional[int] = ..., warnings: _Optional[_Iterable[_Union[_common_pb2.ResultWarning, _Mapping]]] = ..., init_sha256: _Optional[str] = ..., has_exploded: bool = ...) -> None: ...

class StopProgramRequest(_message.Message):
    __slots__ = ("job_id", "reason", "user", "leaving_rank")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    LEAVING_RANK_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    reason: str
    user: str
    leaving_rank: int
    def __init__(self, job_id: _Optional[str] = ..., reason: _Optional[str] = ..., user: _Optional[str] = ..., leaving_rank: _Optional[int] = ...) -> None: ...

class StopProgramResponse(_message.Message):
    __slots__ = ("has_ended",)
    HAS_ENDED_FIELD_NUMBER: _ClassVar[int]
    has_ended: bool
    def __init__(self, has_ended: bool = ...) -> None: ...
