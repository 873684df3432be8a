from paramserver.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReportRequest(_message.Message):
    __slots__ = ("worker", "host", "job_id", "attempt", "processes", "refusal", "output", "planned", "has_main_files")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    PLANNED_FIELD_NUMBER: _ClassVar[int]
    HAS_MAIN_FILES_FIELD_NUMBER: _ClassVar[int]
    worker: str
    host: str
    job_id: str
    attempt: float
    processes: _containers.RepeatedCompositeFieldContainer[ProcessReport]
    refusal: str
    output: _containers.RepeatedCompositeFieldContainer[_common_pb2.Output]
    planned: int
    has_main_files: bool
    def __init__(self, worker: _Optional[str] = ..., host: _Optional[str] = ..., job_id: _Optional[str] = ..., attempt: _Optional[float] = ..., processes: _Optional[_Iterable[_Union[ProcessReport, _Mapping]]] = ..., refusal: _Optional[str] = ..., output: _Optional[_Iterable[_Union[_common_pb2.Output, _Mapping]]] = ..., planned: _Optional[int] = ..., has_main_files: bool = ...) -> None: ...

class ProcessReport(_message.Message):
    __slots__ = ("name", "exit_status", "is_main", "error")
    NAME_FIELD_NUMBER: _ClassVar[int]
    EXIT_STATUS_FIELD_NUMBER: _ClassVar[int]
    IS_MAIN_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    name: str
    exit_status: int
    is_main: bool
    error: str
    def __init__(self, name: _Optional[str] = ..., exit_status: _Optional[int] = ..., is_main: bool = ..., error: _Optional[str] = ...) -> None: ...

class ReportResponse(_message.Message):
    __slots__ = ("job_id", "attempt", "job_json", "ended", "main", "restart", "further", "pause_s", "unaware")
    class RestartEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    MAIN_FIELD_NUMBER: _ClassVar[int]
    RESTART_FIELD_NUMBER: _ClassVar[int]
    FURTHER_FIELD_NUMBER: _ClassVar[int]
    PAUSE_S_FIELD_NUMBER: _ClassVar[int]
    UNAWARE_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    attempt: float
    job_json: str
    ended: _common_pb2.JobEnded
    main: str
    restart: _containers.ScalarMap[str, str]
    further: int
    pause_s: float
    unaware: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, job_id: _Optional[str] = ..., attempt: _Optional[float] = ..., job_json: _Optional[str] = ..., ended: _Optional[_Union[_common_pb2.JobEnded, _Mapping]] = ..., main: _Optional[str] = ..., restart: _Optional[_Mapping[str, str]] = ..., further: _Optional[int] = ..., pause_s: _Optional[float] = ..., unaware: _Optional[_Iterable[str]] = ...) -> None: ...

class WriteProjectRequest(_message.Message):
    __slots__ = ("job_id", "last", "payload")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    last: bool
    payload: bytes
    def __init__(self, job_id: _Optional[str] = ..., last: bool = ..., payload: _Optional[bytes] = ...) -> None: ...

class WriteProjectResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class WriteResultsRequest(_message.Message):
    __slots__ = ("job_id", "last", "is_earlier", "payload")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    IS_EARLIER_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    last: bool
    is_earlier: bool
    payload: bytes
    def __init__(self, job_id: _Optional[str] = ..., last: bool = ..., is_earlier: bool = ..., payload: _Optional[bytes] = ...) -> None: ...

class WriteResultsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadFilesRequest(_message.Message):
    __slots__ = ("job_id", "returned", "unless_fetched")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIELD_NUMBER: _ClassVar[int]
    UNLESS_FETCHED_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    returned: bool
    unless_fetched: bool
    def __init__(self, job_id: _Optional[str] = ..., returned: bool = ..., unless_fetched: bool = ...) -> None: ...

class ReadFilesResponse(_message.Message):
    __slots__ = ("key", "payload")
    KEY_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    key: str
    payload: bytes
    def __init__(self, key: _Optional[str] = ..., payload: _Optional[bytes] = ...) -> None: ...

class MarkFetchedRequest(_message.Message):
    __slots__ = ("job_id",)
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    def __init__(self, job_id: _Optional[str] = ...) -> None: ...

class MarkFetchedResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
