from paramserver.v1 import admin_pb2 as _admin_pb2
from paramserver.v1 import common_pb2 as _common_pb2
from paramserver.v1 import training_pb2 as _training_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class FollowRequest(_message.Message):
    __slots__ = ("lead", "begin", "prepare", "apply", "change", "save", "capture", "over", "sum_up", "move", "keep", "check", "chunk", "keys", "discard", "release", "commit", "abort", "confirm", "check_snapshots")
    LEAD_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    APPLY_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    SAVE_FIELD_NUMBER: _ClassVar[int]
    CAPTURE_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    SUM_UP_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    DISCARD_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    ABORT_FIELD_NUMBER: _ClassVar[int]
    CONFIRM_FIELD_NUMBER: _ClassVar[int]
    CHECK_SNAPSHOTS_FIELD_NUMBER: _ClassVar[int]
    lead: Lead
    begin: Begin
    prepare: Prepare
    apply: Apply
    change: Change
    save: Save
    capture: Capture
    over: Over
    sum_up: SumUp
    move: _training_pb2.Move
    keep: Keep
    check: Check
    chunk: _common_pb2.SnapshotChunk
    keys: _admin_pb2.KeyEntries
    discard: Discard
    release: Release
    commit: Commit
    abort: Abort
    confirm: Confirm
    check_snapshots: CheckSnapshots
    def __init__(self, lead: _Optional[_Union[Lead, _Mapping]] = ..., begin: _Optional[_Union[Begin, _Mapping]] = ..., prepare: _Optional[_Union[Prepare, _Mapping]] = ..., apply: _Optional[_Union[Apply, _Mapping]] = ..., change: _Optional[_Union[Change, _Mapping]] = ..., save: _Optional[_Union[Save, _Mapping]] = ..., capture: _Optional[_Union[Capture, _Mapping]] = ..., over: _Optional[_Union[Over, _Mapping]] = ..., sum_up: _Optional[_Union[SumUp, _Mapping]] = ..., move: _Optional[_Union[_training_pb2.Move, _Mapping]] = ..., keep: _Optional[_Union[Keep, _Mapping]] = ..., check: _Optional[_Union[Check, _Mapping]] = ..., chunk: _Optional[_Union[_common_pb2.SnapshotChunk, _Mapping]] = ..., keys: _Optional[_Union[_admin_pb2.KeyEntries, _Mapping]] = ..., discard: _Optional[_Union[Discard, _Mapping]] = ..., release: _Optional[_Union[Release, _Mapping]] = ..., commit: _Optional[_Union[Commit, _Mapping]] = ..., abort: _Optional[_Union[Abort, _Mapping]] = ..., confirm: _Optional[_Union[Confirm, _Mapping]] = ..., check_snapshots: _Optional[_Union[CheckSnapshots, _Mapping]] = ...) -> None: ...

class FollowResponse(_message.Message):
    __slots__ = ("following", "begun", "prepared", "initialised", "held", "bad", "saved", "beat", "sums", "broken", "moved", "logged", "checked", "received", "out_of_memory", "discarded", "stopping", "released", "sampled")
    FOLLOWING_FIELD_NUMBER: _ClassVar[int]
    BEGUN_FIELD_NUMBER: _ClassVar[int]
    PREPARED_FIELD_NUMBER: _ClassVar[int]
    INITIALISED_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    BAD_FIELD_NUMBER: _ClassVar[int]
    SAVED_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    BROKEN_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    LOGGED_FIELD_NUMBER: _ClassVar[int]
    CHECKED_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_MEMORY_FIELD_NUMBER: _ClassVar[int]
    DISCARDED_FIELD_NUMBER: _ClassVar[int]
    STOPPING_FIELD_NUMBER: _ClassVar[int]
    RELEASED_FIELD_NUMBER: _ClassVar[int]
    SAMPLED_FIELD_NUMBER: _ClassVar[int]
    following: Following
    begun: Begun
    prepared: Prepared
    initialised: Initialised
    held: Held
    bad: Bad
    saved: Saved
    beat: Beat
    sums: Sums
    broken: _training_pb2.Failure
    moved: _training_pb2.Moved
    logged: Logged
    checked: Checked
    received: Received
    out_of_memory: _training_pb2.Failure
    discarded: Discarded
    stopping: Stopping
    released: Released
    sampled: Sampled
    def __init__(self, following: _Optional[_Union[Following, _Mapping]] = ..., begun: _Optional[_Union[Begun, _Mapping]] = ..., prepared: _Optional[_Union[Prepared, _Mapping]] = ..., initialised: _Optional[_Union[Initialised, _Mapping]] = ..., held: _Optional[_Union[Held, _Mapping]] = ..., bad: _Optional[_Union[Bad, _Mapping]] = ..., saved: _Optional[_Union[Saved, _Mapping]] = ..., beat: _Optional[_Union[Beat, _Mapping]] = ..., sums: _Optional[_Union[Sums, _Mapping]] = ..., broken: _Optional[_Union[_training_pb2.Failure, _Mapping]] = ..., moved: _Optional[_Union[_training_pb2.Moved, _Mapping]] = ..., logged: _Optional[_Union[Logged, _Mapping]] = ..., checked: _Optional[_Union[Checked, _Mapping]] = ..., received: _Optional[_Union[Received, _Mapping]] = ..., out_of_memory: _Optional[_Union[_training_pb2.Failure, _Mapping]] = ..., discarded: _Optional[_Union[Discarded, _Mapping]] = ..., stopping: _Optional[_Union[Stopping, _Mapping]] = ..., released: _Optional[_Union[Released, _Mapping]] = ..., sampled: _Optional[_Union[Sampled, _Mapping]] = ...) -> None: ...

class Sampled(_message.Message):
    __slots__ = ("version", "gradient", "theta")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    GRADIENT_FIELD_NUMBER: _ClassVar[int]
    THETA_FIELD_NUMBER: _ClassVar[int]
    version: int
    gradient: float
    theta: float
    def __init__(self, version: _Optional[int] = ..., gradient: _Optional[float] = ..., theta: _Optional[float] = ...) -> None: ...

class Lead(_message.Message):
    __slots__ = ("protocol", "partition", "partitions", "cluster", "tag")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    partition: int
    partitions: int
    cluster: bytes
    tag: str
    def __init__(self, protocol: _Optional[int] = ..., partition: _Optional[int] = ..., partitions: _Optional[int] = ..., cluster: _Optional[bytes] = ..., tag: _Optional[str] = ...) -> None: ...

class CheckSnapshots(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Following(_message.Message):
    __slots__ = ("job_id", "versions", "port", "token", "reaches", "last_version", "saved_version", "has_lost_snapshot")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REACHES_FIELD_NUMBER: _ClassVar[int]
    LAST_VERSION_FIELD_NUMBER: _ClassVar[int]
    SAVED_VERSION_FIELD_NUMBER: _ClassVar[int]
    HAS_LOST_SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    versions: _containers.RepeatedScalarFieldContainer[int]
    port: int
    token: bytes
    reaches: _containers.RepeatedScalarFieldContainer[int]
    last_version: int
    saved_version: int
    has_lost_snapshot: bool
    def __init__(self, job_id: _Optional[str] = ..., versions: _Optional[_Iterable[int]] = ..., port: _Optional[int] = ..., token: _Optional[bytes] = ..., reaches: _Optional[_Iterable[int]] = ..., last_version: _Optional[int] = ..., saved_version: _Optional[int] = ..., has_lost_snapshot: bool = ...) -> None: ...

class Stopping(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Release(_message.Message):
    __slots__ = ("unsaved",)
    UNSAVED_FIELD_NUMBER: _ClassVar[int]
    unsaved: str
    def __init__(self, unsaved: _Optional[str] = ...) -> None: ...

class Released(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Begin(_message.Message):
    __slots__ = ("job_id", "job_json", "version", "term", "changes_json", "total_steps", "best", "source", "owner", "keeps", "most_state_bytes", "is_tentative", "tag", "result_version", "is_fallback")
    class Source(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        SOURCE_UNSPECIFIED: _ClassVar[Begin.Source]
        SOURCE_MEMORY: _ClassVar[Begin.Source]
        SOURCE_SENT: _ClassVar[Begin.Source]
    SOURCE_UNSPECIFIED: Begin.Source
    SOURCE_MEMORY: Begin.Source
    SOURCE_SENT: Begin.Source
    class KeepsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bool
        def __init__(self, key: _Optional[str] = ..., value: bool = ...) -> None: ...
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    CHANGES_JSON_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    KEEPS_FIELD_NUMBER: _ClassVar[int]
    MOST_STATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_TENTATIVE_FIELD_NUMBER: _ClassVar[int]
    TAG_FIELD_NUMBER: _ClassVar[int]
    RESULT_VERSION_FIELD_NUMBER: _ClassVar[int]
    IS_FALLBACK_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    job_json: str
    version: int
    term: int
    changes_json: str
    total_steps: int
    best: int
    source: Begin.Source
    owner: str
    keeps: _containers.ScalarMap[str, bool]
    most_state_bytes: int
    is_tentative: bool
    tag: str
    result_version: int
    is_fallback: bool
    def __init__(self, job_id: _Optional[str] = ..., job_json: _Optional[str] = ..., version: _Optional[int] = ..., term: _Optional[int] = ..., changes_json: _Optional[str] = ..., total_steps: _Optional[int] = ..., best: _Optional[int] = ..., source: _Optional[_Union[Begin.Source, str]] = ..., owner: _Optional[str] = ..., keeps: _Optional[_Mapping[str, bool]] = ..., most_state_bytes: _Optional[int] = ..., is_tentative: bool = ..., tag: _Optional[str] = ..., result_version: _Optional[int] = ..., is_fallback: bool = ...) -> None: ...

class Commit(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Abort(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Received(_message.Message):
    __slots__ = ("error",)
    ERROR_FIELD_NUMBER: _ClassVar[int]
    error: str
    def __init__(self, error: _Optional[str] = ...) -> None: ...

class Begun(_message.Message):
    __slots__ = ("error", "best", "is_invalid")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    IS_INVALID_FIELD_NUMBER: _ClassVar[int]
    error: str
    best: int
    is_invalid: bool
    def __init__(self, error: _Optional[str] = ..., best: _Optional[int] = ..., is_invalid: bool = ...) -> None: ...

class Discard(_message.Message):
    __slots__ = ("job_id",)
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    def __init__(self, job_id: _Optional[str] = ...) -> None: ...

class Discarded(_message.Message):
    __slots__ = ("error",)
    ERROR_FIELD_NUMBER: _ClassVar[int]
    error: str
    def __init__(self, error: _Optional[str] = ...) -> None: ...

class Prepare(_message.Message):
    __slots__ = ("total_steps",)
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    total_steps: int
    def __init__(self, total_steps: _Optional[int] = ...) -> None: ...

class Prepared(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Initialised(_message.Message):
    __slots__ = ("layout_digest", "term")
    LAYOUT_DIGEST_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    layout_digest: bytes
    term: int
    def __init__(self, layout_digest: _Optional[bytes] = ..., term: _Optional[int] = ...) -> None: ...

class Held(_message.Message):
    __slots__ = ("shard", "term", "step", "version", "rest_terms")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    REST_TERMS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    version: int
    rest_terms: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ..., version: _Optional[int] = ..., rest_terms: _Optional[_Iterable[int]] = ...) -> None: ...

class Bad(_message.Message):
    __slots__ = ("worker", "shard", "step", "reason")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    worker: str
    shard: int
    step: int
    reason: str
    def __init__(self, worker: _Optional[str] = ..., shard: _Optional[int] = ..., step: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Apply(_message.Message):
    __slots__ = ("version", "step", "gradients", "squares", "weight")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    GRADIENTS_FIELD_NUMBER: _ClassVar[int]
    SQUARES_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    version: int
    step: int
    gradients: _containers.RepeatedCompositeFieldContainer[Counted]
    squares: float
    weight: float
    def __init__(self, version: _Optional[int] = ..., step: _Optional[int] = ..., gradients: _Optional[_Iterable[_Union[Counted, _Mapping]]] = ..., squares: _Optional[float] = ..., weight: _Optional[float] = ...) -> None: ...

class SumUp(_message.Message):
    __slots__ = ("apply",)
    APPLY_FIELD_NUMBER: _ClassVar[int]
    apply: Apply
    def __init__(self, apply: _Optional[_Union[Apply, _Mapping]] = ...) -> None: ...

class Sums(_message.Message):
    __slots__ = ("values", "rows", "fault")
    VALUES_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    FAULT_FIELD_NUMBER: _ClassVar[int]
    values: bytes
    rows: _containers.RepeatedScalarFieldContainer[float]
    fault: str
    def __init__(self, values: _Optional[bytes] = ..., rows: _Optional[_Iterable[float]] = ..., fault: _Optional[str] = ...) -> None: ...

class Counted(_message.Message):
    __slots__ = ("shard", "term", "step", "version", "samples", "denominator", "rest", "skipped")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    DENOMINATOR_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    SKIPPED_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    version: int
    samples: int
    denominator: float
    rest: _containers.RepeatedCompositeFieldContainer[Counted]
    skipped: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ..., version: _Optional[int] = ..., samples: _Optional[int] = ..., denominator: _Optional[float] = ..., rest: _Optional[_Iterable[_Union[Counted, _Mapping]]] = ..., skipped: _Optional[_Iterable[int]] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("changes_json",)
    CHANGES_JSON_FIELD_NUMBER: _ClassVar[int]
    changes_json: str
    def __init__(self, changes_json: _Optional[str] = ...) -> None: ...

class Save(_message.Message):
    __slots__ = ("common",)
    COMMON_FIELD_NUMBER: _ClassVar[int]
    common: int
    def __init__(self, common: _Optional[int] = ...) -> None: ...

class Confirm(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class Logged(_message.Message):
    __slots__ = ("safe", "error")
    SAFE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    safe: int
    error: str
    def __init__(self, safe: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class Saved(_message.Message):
    __slots__ = ("version", "error")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    version: int
    error: str
    def __init__(self, version: _Optional[int] = ..., error: _Optional[str] = ...) -> None: ...

class Keep(_message.Message):
    __slots__ = ("version", "is_extra")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    IS_EXTRA_FIELD_NUMBER: _ClassVar[int]
    version: int
    is_extra: bool
    def __init__(self, version: _Optional[int] = ..., is_extra: bool = ...) -> None: ...

class Capture(_message.Message):
    __slots__ = ("number", "best", "snapshot", "selection")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    SELECTION_FIELD_NUMBER: _ClassVar[int]
    number: int
    best: bool
    snapshot: bool
    selection: _common_pb2.Selection
    def __init__(self, number: _Optional[int] = ..., best: bool = ..., snapshot: bool = ..., selection: _Optional[_Union[_common_pb2.Selection, _Mapping]] = ...) -> None: ...

class Check(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Checked(_message.Message):
    __slots__ = ("fault",)
    FAULT_FIELD_NUMBER: _ClassVar[int]
    fault: str
    def __init__(self, fault: _Optional[str] = ...) -> None: ...

class Over(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class Beat(_message.Message):
    __slots__ = ("version", "bytes_received", "bytes_sent", "table_rows", "removed_rows", "fallbacks", "memory_bytes", "free_memory_bytes")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    BYTES_RECEIVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_SENT_FIELD_NUMBER: _ClassVar[int]
    TABLE_ROWS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_ROWS_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    version: int
    bytes_received: int
    bytes_sent: int
    table_rows: _containers.RepeatedScalarFieldContainer[int]
    removed_rows: int
    fallbacks: _containers.RepeatedScalarFieldContainer[str]
    memory_bytes: int
    free_memory_bytes: int
    def __init__(self, version: _Optional[int] = ..., bytes_received: _Optional[int] = ..., bytes_sent: _Optional[int] = ..., table_rows: _Optional[_Iterable[int]] = ..., removed_rows: _Optional[int] = ..., fallbacks: _Optional[_Iterable[str]] = ..., memory_bytes: _Optional[int] = ..., free_memory_bytes: _Optional[int] = ...) -> None: ...

class ReadRequest(_message.Message):
    __slots__ = ("number", "table", "finished_job_id", "capture", "version")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    FINISHED_JOB_ID_FIELD_NUMBER: _ClassVar[int]
    CAPTURE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    number: int
    table: int
    finished_job_id: str
    capture: Capture
    version: int
    def __init__(self, number: _Optional[int] = ..., table: _Optional[int] = ..., finished_job_id: _Optional[str] = ..., capture: _Optional[_Union[Capture, _Mapping]] = ..., version: _Optional[int] = ...) -> None: ...

class ReadResponse(_message.Message):
    __slots__ = ("rows", "chunk", "finished", "payload")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    FINISHED_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    rows: _common_pb2.TableChunk
    chunk: _common_pb2.SnapshotChunk
    finished: FinishedPart
    payload: bytes
    def __init__(self, rows: _Optional[_Union[_common_pb2.TableChunk, _Mapping]] = ..., chunk: _Optional[_Union[_common_pb2.SnapshotChunk, _Mapping]] = ..., finished: _Optional[_Union[FinishedPart, _Mapping]] = ..., payload: _Optional[bytes] = ...) -> None: ...

class FinishedPart(_message.Message):
    __slots__ = ("version", "best", "table_rows", "removed_rows")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    TABLE_ROWS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_ROWS_FIELD_NUMBER: _ClassVar[int]
    version: int
    best: int
    table_rows: _containers.RepeatedScalarFieldContainer[int]
    removed_rows: int
    def __init__(self, version: _Optional[int] = ..., best: _Optional[int] = ..., table_rows: _Optional[_Iterable[int]] = ..., removed_rows: _Optional[int] = ...) -> None: ...
