from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class FailureKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    FAILURE_KIND_UNSPECIFIED: _ClassVar[FailureKind]
    FAILURE_KIND_JOB: _ClassVar[FailureKind]
    FAILURE_KIND_DATA: _ClassVar[FailureKind]
    FAILURE_KIND_MODEL: _ClassVar[FailureKind]
    FAILURE_KIND_NOT_FINITE: _ClassVar[FailureKind]

class JobState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    JOB_STATE_UNSPECIFIED: _ClassVar[JobState]
    JOB_STATE_IDLE: _ClassVar[JobState]
    JOB_STATE_STATISTICS: _ClassVar[JobState]
    JOB_STATE_INITIALISE: _ClassVar[JobState]
    JOB_STATE_TRAIN: _ClassVar[JobState]
    JOB_STATE_DONE: _ClassVar[JobState]
    JOB_STATE_FAILED: _ClassVar[JobState]
    JOB_STATE_STOPPED: _ClassVar[JobState]
    JOB_STATE_REFUSED: _ClassVar[JobState]
    JOB_STATE_FOLLOWING: _ClassVar[JobState]
    JOB_STATE_WAITING: _ClassVar[JobState]

class Cause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    CAUSE_UNSPECIFIED: _ClassVar[Cause]
    CAUSE_STEPS: _ClassVar[Cause]
    CAUSE_CONVERGED: _ClassVar[Cause]
    CAUSE_STALLED: _ClassVar[Cause]
    CAUSE_TARGET: _ClassVar[Cause]
    CAUSE_VALIDATION: _ClassVar[Cause]
    CAUSE_TIME: _ClassVar[Cause]
    CAUSE_REQUEST: _ClassVar[Cause]
    CAUSE_INTERRUPT: _ClassVar[Cause]

class WorkerState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WORKER_STATE_UNSPECIFIED: _ClassVar[WorkerState]
    WORKER_STATE_READY: _ClassVar[WorkerState]
    WORKER_STATE_SILENT: _ClassVar[WorkerState]
    WORKER_STATE_STUCK: _ClassVar[WorkerState]
    WORKER_STATE_SLOW: _ClassVar[WorkerState]
    WORKER_STATE_FAILED: _ClassVar[WorkerState]
    WORKER_STATE_LEFT: _ClassVar[WorkerState]
    WORKER_STATE_DIED: _ClassVar[WorkerState]

class WorkerActivity(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    WORKER_ACTIVITY_UNSPECIFIED: _ClassVar[WorkerActivity]
    WORKER_ACTIVITY_COMPUTES: _ClassVar[WorkerActivity]
    WORKER_ACTIVITY_WAITS: _ClassVar[WorkerActivity]
    WORKER_ACTIVITY_FINISHED: _ClassVar[WorkerActivity]
FAILURE_KIND_UNSPECIFIED: FailureKind
FAILURE_KIND_JOB: FailureKind
FAILURE_KIND_DATA: FailureKind
FAILURE_KIND_MODEL: FailureKind
FAILURE_KIND_NOT_FINITE: FailureKind
JOB_STATE_UNSPECIFIED: JobState
JOB_STATE_IDLE: JobState
JOB_STATE_STATISTICS: JobState
JOB_STATE_INITIALISE: JobState
JOB_STATE_TRAIN: JobState
JOB_STATE_DONE: JobState
JOB_STATE_FAILED: JobState
JOB_STATE_STOPPED: JobState
JOB_STATE_REFUSED: JobState
JOB_STATE_FOLLOWING: JobState
JOB_STATE_WAITING: JobState
CAUSE_UNSPECIFIED: Cause
CAUSE_STEPS: Cause
CAUSE_CONVERGED: Cause
CAUSE_STALLED: Cause
CAUSE_TARGET: Cause
CAUSE_VALIDATION: Cause
CAUSE_TIME: Cause
CAUSE_REQUEST: Cause
CAUSE_INTERRUPT: Cause
WORKER_STATE_UNSPECIFIED: WorkerState
WORKER_STATE_READY: WorkerState
WORKER_STATE_SILENT: WorkerState
WORKER_STATE_STUCK: WorkerState
WORKER_STATE_SLOW: WorkerState
WORKER_STATE_FAILED: WorkerState
WORKER_STATE_LEFT: WorkerState
WORKER_STATE_DIED: WorkerState
WORKER_ACTIVITY_UNSPECIFIED: WorkerActivity
WORKER_ACTIVITY_COMPUTES: WorkerActivity
WORKER_ACTIVITY_WAITS: WorkerActivity
WORKER_ACTIVITY_FINISHED: WorkerActivity

class TrainRequest(_message.Message):
    __slots__ = ("join", "pull", "shard_stats", "initial", "push", "heartbeat", "leave", "failure", "slot", "pushes", "pull_rows", "push_rows", "move", "scores", "progress", "connections", "peer", "filler", "payload")
    JOIN_FIELD_NUMBER: _ClassVar[int]
    PULL_FIELD_NUMBER: _ClassVar[int]
    SHARD_STATS_FIELD_NUMBER: _ClassVar[int]
    INITIAL_FIELD_NUMBER: _ClassVar[int]
    PUSH_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    PUSHES_FIELD_NUMBER: _ClassVar[int]
    PULL_ROWS_FIELD_NUMBER: _ClassVar[int]
    PUSH_ROWS_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    SCORES_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    FILLER_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    join: Join
    pull: PullWork
    shard_stats: ShardStats
    initial: Initial
    push: Push
    heartbeat: Heartbeat
    leave: Leave
    failure: Failure
    slot: Slot
    pushes: Pushes
    pull_rows: PullRows
    push_rows: PushRows
    move: Move
    scores: Scores
    progress: Progress
    connections: Connections
    peer: Peer
    filler: bytes
    payload: bytes
    def __init__(self, join: _Optional[_Union[Join, _Mapping]] = ..., pull: _Optional[_Union[PullWork, _Mapping]] = ..., shard_stats: _Optional[_Union[ShardStats, _Mapping]] = ..., initial: _Optional[_Union[Initial, _Mapping]] = ..., push: _Optional[_Union[Push, _Mapping]] = ..., heartbeat: _Optional[_Union[Heartbeat, _Mapping]] = ..., leave: _Optional[_Union[Leave, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., slot: _Optional[_Union[Slot, _Mapping]] = ..., pushes: _Optional[_Union[Pushes, _Mapping]] = ..., pull_rows: _Optional[_Union[PullRows, _Mapping]] = ..., push_rows: _Optional[_Union[PushRows, _Mapping]] = ..., move: _Optional[_Union[Move, _Mapping]] = ..., scores: _Optional[_Union[Scores, _Mapping]] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ..., connections: _Optional[_Union[Connections, _Mapping]] = ..., peer: _Optional[_Union[Peer, _Mapping]] = ..., filler: _Optional[bytes] = ..., payload: _Optional[bytes] = ...) -> None: ...

class TrainResponse(_message.Message):
    __slots__ = ("welcome", "job", "stats", "layout", "work", "refusal", "ended", "rows", "round", "moved", "acknowledged", "peer", "filler", "payload")
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    MOVED_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    PEER_FIELD_NUMBER: _ClassVar[int]
    FILLER_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    welcome: Welcome
    job: JobStarted
    stats: DatasetStats
    layout: Layout
    work: Work
    refusal: Refusal
    ended: JobEnded
    rows: Rows
    round: Round
    moved: Moved
    acknowledged: Acknowledged
    peer: Peer
    filler: bytes
    payload: bytes
    def __init__(self, welcome: _Optional[_Union[Welcome, _Mapping]] = ..., job: _Optional[_Union[JobStarted, _Mapping]] = ..., stats: _Optional[_Union[DatasetStats, _Mapping]] = ..., layout: _Optional[_Union[Layout, _Mapping]] = ..., work: _Optional[_Union[Work, _Mapping]] = ..., refusal: _Optional[_Union[Refusal, _Mapping]] = ..., ended: _Optional[_Union[JobEnded, _Mapping]] = ..., rows: _Optional[_Union[Rows, _Mapping]] = ..., round: _Optional[_Union[Round, _Mapping]] = ..., moved: _Optional[_Union[Moved, _Mapping]] = ..., acknowledged: _Optional[_Union[Acknowledged, _Mapping]] = ..., peer: _Optional[_Union[Peer, _Mapping]] = ..., filler: _Optional[bytes] = ..., payload: _Optional[bytes] = ...) -> None: ...

class ProbeRequest(_message.Message):
    __slots__ = ("payload",)
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    def __init__(self, payload: _Optional[bytes] = ...) -> None: ...

class ProbeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Join(_message.Message):
    __slots__ = ("protocol", "worker", "host", "pid", "accepts", "site", "instance", "acknowledge", "bytes_per_s", "processes", "loop", "partition", "partitions", "features", "job_id", "platform")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    ACCEPTS_FIELD_NUMBER: _ClassVar[int]
    SITE_FIELD_NUMBER: _ClassVar[int]
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGE_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    LOOP_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    PLATFORM_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    worker: str
    host: str
    pid: int
    accepts: _containers.RepeatedScalarFieldContainer[int]
    site: str
    instance: int
    acknowledge: bool
    bytes_per_s: float
    processes: int
    loop: Loop
    partition: int
    partitions: int
    features: _containers.RepeatedScalarFieldContainer[str]
    job_id: str
    platform: Platform
    def __init__(self, protocol: _Optional[int] = ..., worker: _Optional[str] = ..., host: _Optional[str] = ..., pid: _Optional[int] = ..., accepts: _Optional[_Iterable[int]] = ..., site: _Optional[str] = ..., instance: _Optional[int] = ..., acknowledge: bool = ..., bytes_per_s: _Optional[float] = ..., processes: _Optional[int] = ..., loop: _Optional[_Union[Loop, _Mapping]] = ..., partition: _Optional[int] = ..., partitions: _Optional[int] = ..., features: _Optional[_Iterable[str]] = ..., job_id: _Optional[str] = ..., platform: _Optional[_Union[Platform, _Mapping]] = ...) -> None: ...

class Platform(_message.Message):
    __slots__ = ("system", "versions", "arithmetic")
    SYSTEM_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    ARITHMETIC_FIELD_NUMBER: _ClassVar[int]
    system: str
    versions: str
    arithmetic: str
    def __init__(self, system: _Optional[str] = ..., versions: _Optional[str] = ..., arithmetic: _Optional[str] = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("protocol", "chunk_bytes", "memory_secret", "port", "token", "cluster")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    CHUNK_BYTES_FIELD_NUMBER: _ClassVar[int]
    MEMORY_SECRET_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    chunk_bytes: int
    memory_secret: bytes
    port: int
    token: bytes
    cluster: bytes
    def __init__(self, protocol: _Optional[int] = ..., chunk_bytes: _Optional[int] = ..., memory_secret: _Optional[bytes] = ..., port: _Optional[int] = ..., token: _Optional[bytes] = ..., cluster: _Optional[bytes] = ...) -> None: ...

class Move(_message.Message):
    __slots__ = ("connection",)
    CONNECTION_FIELD_NUMBER: _ClassVar[int]
    connection: str
    def __init__(self, connection: _Optional[str] = ...) -> None: ...

class Moved(_message.Message):
    __slots__ = ("done", "plain", "pings")
    DONE_FIELD_NUMBER: _ClassVar[int]
    PLAIN_FIELD_NUMBER: _ClassVar[int]
    PINGS_FIELD_NUMBER: _ClassVar[int]
    done: bool
    plain: bool
    pings: bool
    def __init__(self, done: bool = ..., plain: bool = ..., pings: bool = ...) -> None: ...

class Slot(_message.Message):
    __slots__ = ("number", "memory")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    number: int
    memory: int
    def __init__(self, number: _Optional[int] = ..., memory: _Optional[int] = ...) -> None: ...

class JobStarted(_message.Message):
    __slots__ = ("job_id", "job_json", "heartbeat_s", "sampling_key", "admission")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_S_FIELD_NUMBER: _ClassVar[int]
    SAMPLING_KEY_FIELD_NUMBER: _ClassVar[int]
    ADMISSION_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    job_json: str
    heartbeat_s: float
    sampling_key: bytes
    admission: Admission
    def __init__(self, job_id: _Optional[str] = ..., job_json: _Optional[str] = ..., heartbeat_s: _Optional[float] = ..., sampling_key: _Optional[bytes] = ..., admission: _Optional[_Union[Admission, _Mapping]] = ...) -> None: ...

class Loop(_message.Message):
    __slots__ = ("job_id", "number", "round", "identity", "machine", "shards", "codec", "save_every_s", "origin", "is_longer", "blocks")
    class IdentityEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class OriginEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class BlocksEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    CODEC_FIELD_NUMBER: _ClassVar[int]
    SAVE_EVERY_S_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    IS_LONGER_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    number: int
    round: int
    identity: _containers.ScalarMap[str, str]
    machine: str
    shards: int
    codec: str
    save_every_s: float
    origin: _containers.ScalarMap[str, str]
    is_longer: bool
    blocks: _containers.ScalarMap[str, bytes]
    def __init__(self, job_id: _Optional[str] = ..., number: _Optional[int] = ..., round: _Optional[int] = ..., identity: _Optional[_Mapping[str, str]] = ..., machine: _Optional[str] = ..., shards: _Optional[int] = ..., codec: _Optional[str] = ..., save_every_s: _Optional[float] = ..., origin: _Optional[_Mapping[str, str]] = ..., is_longer: bool = ..., blocks: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class Admission(_message.Message):
    __slots__ = ("round", "loads", "is_main", "is_finished", "is_earlier", "takes_over", "is_behind", "notice", "shards", "saves")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    LOADS_FIELD_NUMBER: _ClassVar[int]
    IS_MAIN_FIELD_NUMBER: _ClassVar[int]
    IS_FINISHED_FIELD_NUMBER: _ClassVar[int]
    IS_EARLIER_FIELD_NUMBER: _ClassVar[int]
    TAKES_OVER_FIELD_NUMBER: _ClassVar[int]
    IS_BEHIND_FIELD_NUMBER: _ClassVar[int]
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SAVES_FIELD_NUMBER: _ClassVar[int]
    round: int
    loads: bool
    is_main: bool
    is_finished: bool
    is_earlier: bool
    takes_over: bool
    is_behind: bool
    notice: str
    shards: int
    saves: bool
    def __init__(self, round: _Optional[int] = ..., loads: bool = ..., is_main: bool = ..., is_finished: bool = ..., is_earlier: bool = ..., takes_over: bool = ..., is_behind: bool = ..., notice: _Optional[str] = ..., shards: _Optional[int] = ..., saves: bool = ...) -> None: ...

class RunBlockRequest(_message.Message):
    __slots__ = ("caller", "block", "is_done", "value")
    CALLER_FIELD_NUMBER: _ClassVar[int]
    BLOCK_FIELD_NUMBER: _ClassVar[int]
    IS_DONE_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    caller: Caller
    block: str
    is_done: bool
    value: bytes
    def __init__(self, caller: _Optional[_Union[Caller, _Mapping]] = ..., block: _Optional[str] = ..., is_done: bool = ..., value: _Optional[bytes] = ...) -> None: ...

class RunBlockResponse(_message.Message):
    __slots__ = ("value",)
    VALUE_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    def __init__(self, value: _Optional[bytes] = ...) -> None: ...

class Progress(_message.Message):
    __slots__ = ("round", "plan", "parts", "vector_bytes", "has_sum", "computing_s", "bytes_per_s", "sent", "received", "spare_bytes")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    PARTS_FIELD_NUMBER: _ClassVar[int]
    VECTOR_BYTES_FIELD_NUMBER: _ClassVar[int]
    HAS_SUM_FIELD_NUMBER: _ClassVar[int]
    COMPUTING_S_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    SENT_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    SPARE_BYTES_FIELD_NUMBER: _ClassVar[int]
    round: int
    plan: int
    parts: _containers.RepeatedCompositeFieldContainer[Part]
    vector_bytes: int
    has_sum: bool
    computing_s: float
    bytes_per_s: float
    sent: int
    received: int
    spare_bytes: int
    def __init__(self, round: _Optional[int] = ..., plan: _Optional[int] = ..., parts: _Optional[_Iterable[_Union[Part, _Mapping]]] = ..., vector_bytes: _Optional[int] = ..., has_sum: bool = ..., computing_s: _Optional[float] = ..., bytes_per_s: _Optional[float] = ..., sent: _Optional[int] = ..., received: _Optional[int] = ..., spare_bytes: _Optional[int] = ...) -> None: ...

class Part(_message.Message):
    __slots__ = ("attachment", "loss", "weight", "rows")
    ATTACHMENT_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    attachment: bytes
    loss: float
    weight: float
    rows: int
    def __init__(self, attachment: _Optional[bytes] = ..., loss: _Optional[float] = ..., weight: _Optional[float] = ..., rows: _Optional[int] = ...) -> None: ...

class Connections(_message.Message):
    __slots__ = ("unreachable", "broken")
    UNREACHABLE_FIELD_NUMBER: _ClassVar[int]
    BROKEN_FIELD_NUMBER: _ClassVar[int]
    unreachable: _containers.RepeatedScalarFieldContainer[str]
    broken: str
    def __init__(self, unreachable: _Optional[_Iterable[str]] = ..., broken: _Optional[str] = ...) -> None: ...

class Round(_message.Message):
    __slots__ = ("number", "follows", "plan", "result", "keep_from", "saves", "is_main")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    KEEP_FROM_FIELD_NUMBER: _ClassVar[int]
    SAVES_FIELD_NUMBER: _ClassVar[int]
    IS_MAIN_FIELD_NUMBER: _ClassVar[int]
    number: int
    follows: int
    plan: Plan
    result: RoundResult
    keep_from: int
    saves: bool
    is_main: bool
    def __init__(self, number: _Optional[int] = ..., follows: _Optional[int] = ..., plan: _Optional[_Union[Plan, _Mapping]] = ..., result: _Optional[_Union[RoundResult, _Mapping]] = ..., keep_from: _Optional[int] = ..., saves: bool = ..., is_main: bool = ...) -> None: ...

class Plan(_message.Message):
    __slots__ = ("number", "machines")
    class Process(_message.Message):
        __slots__ = ("name", "shards")
        NAME_FIELD_NUMBER: _ClassVar[int]
        SHARDS_FIELD_NUMBER: _ClassVar[int]
        name: str
        shards: _containers.RepeatedScalarFieldContainer[int]
        def __init__(self, name: _Optional[str] = ..., shards: _Optional[_Iterable[int]] = ...) -> None: ...
    class Machine(_message.Message):
        __slots__ = ("processes", "owns")
        PROCESSES_FIELD_NUMBER: _ClassVar[int]
        OWNS_FIELD_NUMBER: _ClassVar[int]
        processes: _containers.RepeatedCompositeFieldContainer[Plan.Process]
        owns: bool
        def __init__(self, processes: _Optional[_Iterable[_Union[Plan.Process, _Mapping]]] = ..., owns: bool = ...) -> None: ...
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    MACHINES_FIELD_NUMBER: _ClassVar[int]
    number: int
    machines: _containers.RepeatedCompositeFieldContainer[Plan.Machine]
    def __init__(self, number: _Optional[int] = ..., machines: _Optional[_Iterable[_Union[Plan.Machine, _Mapping]]] = ...) -> None: ...

class RoundResult(_message.Message):
    __slots__ = ("round", "plan", "attachments", "vector_bytes", "source")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    ATTACHMENTS_FIELD_NUMBER: _ClassVar[int]
    VECTOR_BYTES_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    round: int
    plan: int
    attachments: _containers.RepeatedScalarFieldContainer[bytes]
    vector_bytes: int
    source: str
    def __init__(self, round: _Optional[int] = ..., plan: _Optional[int] = ..., attachments: _Optional[_Iterable[bytes]] = ..., vector_bytes: _Optional[int] = ..., source: _Optional[str] = ...) -> None: ...

class Peer(_message.Message):
    __slots__ = ("process", "is_local", "call", "invitation", "hello", "piece", "fetch", "gone", "reads", "left")
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    IS_LOCAL_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    INVITATION_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    PIECE_FIELD_NUMBER: _ClassVar[int]
    FETCH_FIELD_NUMBER: _ClassVar[int]
    GONE_FIELD_NUMBER: _ClassVar[int]
    READS_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    process: str
    is_local: bool
    call: bool
    invitation: Invitation
    hello: Hello
    piece: Piece
    fetch: Piece
    gone: Piece
    reads: bool
    left: bool
    def __init__(self, process: _Optional[str] = ..., is_local: bool = ..., call: bool = ..., invitation: _Optional[_Union[Invitation, _Mapping]] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ..., piece: _Optional[_Union[Piece, _Mapping]] = ..., fetch: _Optional[_Union[Piece, _Mapping]] = ..., gone: _Optional[_Union[Piece, _Mapping]] = ..., reads: bool = ..., left: bool = ...) -> None: ...

class Invitation(_message.Message):
    __slots__ = ("hosts", "port", "token")
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    hosts: _containers.RepeatedScalarFieldContainer[str]
    port: int
    token: bytes
    def __init__(self, hosts: _Optional[_Iterable[str]] = ..., port: _Optional[int] = ..., token: _Optional[bytes] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("memory_secret",)
    MEMORY_SECRET_FIELD_NUMBER: _ClassVar[int]
    memory_secret: bytes
    def __init__(self, memory_secret: _Optional[bytes] = ...) -> None: ...

class Piece(_message.Message):
    __slots__ = ("round", "plan", "vector_bytes", "start", "stop", "shard", "shards", "memory", "stamp")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    VECTOR_BYTES_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    STOP_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    round: int
    plan: int
    vector_bytes: int
    start: int
    stop: int
    shard: int
    shards: int
    memory: int
    stamp: int
    def __init__(self, round: _Optional[int] = ..., plan: _Optional[int] = ..., vector_bytes: _Optional[int] = ..., start: _Optional[int] = ..., stop: _Optional[int] = ..., shard: _Optional[int] = ..., shards: _Optional[int] = ..., memory: _Optional[int] = ..., stamp: _Optional[int] = ...) -> None: ...

class Caller(_message.Message):
    __slots__ = ("job_id", "process", "loop")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    LOOP_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    process: str
    loop: int
    def __init__(self, job_id: _Optional[str] = ..., process: _Optional[str] = ..., loop: _Optional[int] = ...) -> None: ...

class SaveStateRequest(_message.Message):
    __slots__ = ("caller", "round", "is_last", "digest", "origin", "last", "payload")
    class OriginEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CALLER_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    caller: Caller
    round: int
    is_last: bool
    digest: bytes
    origin: _containers.ScalarMap[str, str]
    last: bool
    payload: bytes
    def __init__(self, caller: _Optional[_Union[Caller, _Mapping]] = ..., round: _Optional[int] = ..., is_last: bool = ..., digest: _Optional[bytes] = ..., origin: _Optional[_Mapping[str, str]] = ..., last: bool = ..., payload: _Optional[bytes] = ...) -> None: ...

class SaveStateResponse(_message.Message):
    __slots__ = ("send", "differs", "is_main", "is_behind")
    SEND_FIELD_NUMBER: _ClassVar[int]
    DIFFERS_FIELD_NUMBER: _ClassVar[int]
    IS_MAIN_FIELD_NUMBER: _ClassVar[int]
    IS_BEHIND_FIELD_NUMBER: _ClassVar[int]
    send: bool
    differs: bool
    is_main: bool
    is_behind: bool
    def __init__(self, send: bool = ..., differs: bool = ..., is_main: bool = ..., is_behind: bool = ...) -> None: ...

class LoadStateRequest(_message.Message):
    __slots__ = ("caller", "round")
    CALLER_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    caller: Caller
    round: int
    def __init__(self, caller: _Optional[_Union[Caller, _Mapping]] = ..., round: _Optional[int] = ...) -> None: ...

class ReportRequest(_message.Message):
    __slots__ = ("worker", "host", "job_id", "attempt", "processes", "refusal", "output", "planned")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    PLANNED_FIELD_NUMBER: _ClassVar[int]
    worker: str
    host: str
    job_id: str
    attempt: float
    processes: _containers.RepeatedCompositeFieldContainer[ProcessReport]
    refusal: str
    output: _containers.RepeatedCompositeFieldContainer[Output]
    planned: int
    def __init__(self, worker: _Optional[str] = ..., host: _Optional[str] = ..., job_id: _Optional[str] = ..., attempt: _Optional[float] = ..., processes: _Optional[_Iterable[_Union[ProcessReport, _Mapping]]] = ..., refusal: _Optional[str] = ..., output: _Optional[_Iterable[_Union[Output, _Mapping]]] = ..., planned: _Optional[int] = ...) -> None: ...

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
    ended: JobEnded
    main: str
    restart: _containers.ScalarMap[str, str]
    further: int
    pause_s: float
    unaware: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, job_id: _Optional[str] = ..., attempt: _Optional[float] = ..., job_json: _Optional[str] = ..., ended: _Optional[_Union[JobEnded, _Mapping]] = ..., main: _Optional[str] = ..., restart: _Optional[_Mapping[str, str]] = ..., further: _Optional[int] = ..., pause_s: _Optional[float] = ..., unaware: _Optional[_Iterable[str]] = ...) -> None: ...

class Output(_message.Message):
    __slots__ = ("number", "process", "stream", "data")
    class Stream(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        STREAM_UNSPECIFIED: _ClassVar[Output.Stream]
        STREAM_STDOUT: _ClassVar[Output.Stream]
        STREAM_STDERR: _ClassVar[Output.Stream]
        STREAM_NOTICE: _ClassVar[Output.Stream]
    STREAM_UNSPECIFIED: Output.Stream
    STREAM_STDOUT: Output.Stream
    STREAM_STDERR: Output.Stream
    STREAM_NOTICE: Output.Stream
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    number: int
    process: str
    stream: Output.Stream
    data: bytes
    def __init__(self, number: _Optional[int] = ..., process: _Optional[str] = ..., stream: _Optional[_Union[Output.Stream, str]] = ..., data: _Optional[bytes] = ...) -> None: ...

class ReadOutputRequest(_message.Message):
    __slots__ = ("job_id", "after", "all")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    ALL_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    after: int
    all: bool
    def __init__(self, job_id: _Optional[str] = ..., after: _Optional[int] = ..., all: bool = ...) -> None: ...

class ReadOutputResponse(_message.Message):
    __slots__ = ("output", "job", "exit_status", "newest")
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    JOB_FIELD_NUMBER: _ClassVar[int]
    EXIT_STATUS_FIELD_NUMBER: _ClassVar[int]
    NEWEST_FIELD_NUMBER: _ClassVar[int]
    output: _containers.RepeatedCompositeFieldContainer[Output]
    job: JobSummary
    exit_status: int
    newest: int
    def __init__(self, output: _Optional[_Iterable[_Union[Output, _Mapping]]] = ..., job: _Optional[_Union[JobSummary, _Mapping]] = ..., exit_status: _Optional[int] = ..., newest: _Optional[int] = ...) -> None: ...

class LoadStateResponse(_message.Message):
    __slots__ = ("payload",)
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    def __init__(self, payload: _Optional[bytes] = ...) -> None: ...

class DatasetStats(_message.Message):
    __slots__ = ("rows", "features", "classes", "columns", "label", "notes", "left_out_rows", "labels", "sparse", "categories", "names", "weight", "source_version", "dates", "label_type", "label_is_column", "label_mean", "label_deviation", "class_sizes", "sites")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    CLASSES_FIELD_NUMBER: _ClassVar[int]
    COLUMNS_FIELD_NUMBER: _ClassVar[int]
    LABEL_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_ROWS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    SPARSE_FIELD_NUMBER: _ClassVar[int]
    CATEGORIES_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    SOURCE_VERSION_FIELD_NUMBER: _ClassVar[int]
    DATES_FIELD_NUMBER: _ClassVar[int]
    LABEL_TYPE_FIELD_NUMBER: _ClassVar[int]
    LABEL_IS_COLUMN_FIELD_NUMBER: _ClassVar[int]
    LABEL_MEAN_FIELD_NUMBER: _ClassVar[int]
    LABEL_DEVIATION_FIELD_NUMBER: _ClassVar[int]
    CLASS_SIZES_FIELD_NUMBER: _ClassVar[int]
    SITES_FIELD_NUMBER: _ClassVar[int]
    rows: int
    features: int
    classes: int
    columns: _containers.RepeatedScalarFieldContainer[str]
    label: str
    notes: _containers.RepeatedScalarFieldContainer[str]
    left_out_rows: int
    labels: _containers.RepeatedScalarFieldContainer[int]
    sparse: bool
    categories: _containers.RepeatedCompositeFieldContainer[Categories]
    names: _containers.RepeatedScalarFieldContainer[str]
    weight: float
    source_version: str
    dates: _containers.RepeatedScalarFieldContainer[int]
    label_type: str
    label_is_column: bool
    label_mean: float
    label_deviation: float
    class_sizes: _containers.RepeatedCompositeFieldContainer[ClassSize]
    sites: _containers.RepeatedCompositeFieldContainer[SiteSize]
    def __init__(self, rows: _Optional[int] = ..., features: _Optional[int] = ..., classes: _Optional[int] = ..., columns: _Optional[_Iterable[str]] = ..., label: _Optional[str] = ..., notes: _Optional[_Iterable[str]] = ..., left_out_rows: _Optional[int] = ..., labels: _Optional[_Iterable[int]] = ..., sparse: bool = ..., categories: _Optional[_Iterable[_Union[Categories, _Mapping]]] = ..., names: _Optional[_Iterable[str]] = ..., weight: _Optional[float] = ..., source_version: _Optional[str] = ..., dates: _Optional[_Iterable[int]] = ..., label_type: _Optional[str] = ..., label_is_column: bool = ..., label_mean: _Optional[float] = ..., label_deviation: _Optional[float] = ..., class_sizes: _Optional[_Iterable[_Union[ClassSize, _Mapping]]] = ..., sites: _Optional[_Iterable[_Union[SiteSize, _Mapping]]] = ...) -> None: ...

class SiteSize(_message.Message):
    __slots__ = ("name", "rows")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    name: str
    rows: int
    def __init__(self, name: _Optional[str] = ..., rows: _Optional[int] = ...) -> None: ...

class ClassSize(_message.Message):
    __slots__ = ("label", "weight")
    LABEL_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    label: str
    weight: float
    def __init__(self, label: _Optional[str] = ..., weight: _Optional[float] = ...) -> None: ...

class Categories(_message.Message):
    __slots__ = ("column", "values", "many", "counts", "rest", "whole")
    COLUMN_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    MANY_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    column: int
    values: _containers.RepeatedScalarFieldContainer[str]
    many: bool
    counts: _containers.RepeatedScalarFieldContainer[int]
    rest: bool
    whole: bool
    def __init__(self, column: _Optional[int] = ..., values: _Optional[_Iterable[str]] = ..., many: bool = ..., counts: _Optional[_Iterable[int]] = ..., rest: bool = ..., whole: bool = ...) -> None: ...

class Layout(_message.Message):
    __slots__ = ("tensors", "theta", "moves", "tables", "chunk_bytes")
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    THETA_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    CHUNK_BYTES_FIELD_NUMBER: _ClassVar[int]
    tensors: _containers.RepeatedCompositeFieldContainer[Tensor]
    theta: int
    moves: bool
    tables: _containers.RepeatedCompositeFieldContainer[Table]
    chunk_bytes: int
    def __init__(self, tensors: _Optional[_Iterable[_Union[Tensor, _Mapping]]] = ..., theta: _Optional[int] = ..., moves: bool = ..., tables: _Optional[_Iterable[_Union[Table, _Mapping]]] = ..., chunk_bytes: _Optional[int] = ...) -> None: ...

class Table(_message.Message):
    __slots__ = ("name", "dim", "scale", "memory")
    NAME_FIELD_NUMBER: _ClassVar[int]
    DIM_FIELD_NUMBER: _ClassVar[int]
    SCALE_FIELD_NUMBER: _ClassVar[int]
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    name: str
    dim: int
    scale: float
    memory: int
    def __init__(self, name: _Optional[str] = ..., dim: _Optional[int] = ..., scale: _Optional[float] = ..., memory: _Optional[int] = ...) -> None: ...

class Tensor(_message.Message):
    __slots__ = ("name", "shape")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SHAPE_FIELD_NUMBER: _ClassVar[int]
    name: str
    shape: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., shape: _Optional[_Iterable[int]] = ...) -> None: ...

class PullWork(_message.Message):
    __slots__ = ("held", "job_id", "computing_s", "site", "version", "number")
    HELD_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    COMPUTING_S_FIELD_NUMBER: _ClassVar[int]
    SITE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    held: int
    job_id: str
    computing_s: float
    site: SiteDigests
    version: int
    number: int
    def __init__(self, held: _Optional[int] = ..., job_id: _Optional[str] = ..., computing_s: _Optional[float] = ..., site: _Optional[_Union[SiteDigests, _Mapping]] = ..., version: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class SiteDigests(_message.Message):
    __slots__ = ("exact", "unordered")
    EXACT_FIELD_NUMBER: _ClassVar[int]
    UNORDERED_FIELD_NUMBER: _ClassVar[int]
    exact: str
    unordered: str
    def __init__(self, exact: _Optional[str] = ..., unordered: _Optional[str] = ...) -> None: ...

class Work(_message.Message):
    __slots__ = ("version", "offset", "last", "assignments", "heartbeat_s", "sums", "is_change", "number", "in_step")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    ASSIGNMENTS_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_S_FIELD_NUMBER: _ClassVar[int]
    SUMS_FIELD_NUMBER: _ClassVar[int]
    IS_CHANGE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    IN_STEP_FIELD_NUMBER: _ClassVar[int]
    version: int
    offset: int
    last: bool
    assignments: _containers.RepeatedCompositeFieldContainer[Assignment]
    heartbeat_s: float
    sums: bool
    is_change: bool
    number: int
    in_step: bool
    def __init__(self, version: _Optional[int] = ..., offset: _Optional[int] = ..., last: bool = ..., assignments: _Optional[_Iterable[_Union[Assignment, _Mapping]]] = ..., heartbeat_s: _Optional[float] = ..., sums: bool = ..., is_change: bool = ..., number: _Optional[int] = ..., in_step: bool = ...) -> None: ...

class Assignment(_message.Message):
    __slots__ = ("kind", "shard", "term", "step")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        KIND_UNSPECIFIED: _ClassVar[Assignment.Kind]
        KIND_GRADIENT: _ClassVar[Assignment.Kind]
        KIND_STATISTICS: _ClassVar[Assignment.Kind]
        KIND_INITIAL: _ClassVar[Assignment.Kind]
        KIND_VALIDATION: _ClassVar[Assignment.Kind]
    KIND_UNSPECIFIED: Assignment.Kind
    KIND_GRADIENT: Assignment.Kind
    KIND_STATISTICS: Assignment.Kind
    KIND_INITIAL: Assignment.Kind
    KIND_VALIDATION: Assignment.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    kind: Assignment.Kind
    shard: int
    term: int
    step: int
    def __init__(self, kind: _Optional[_Union[Assignment.Kind, str]] = ..., shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ...) -> None: ...

class ShardStats(_message.Message):
    __slots__ = ("shard", "term", "rows", "features", "classes", "columns", "label", "notes", "left_out_rows", "labels", "sparse", "source_rows", "categories", "names", "weight", "counts", "source_version", "dates", "label_type", "label_is_column", "label_mean", "label_variance", "class_sizes")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    CLASSES_FIELD_NUMBER: _ClassVar[int]
    COLUMNS_FIELD_NUMBER: _ClassVar[int]
    LABEL_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_ROWS_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    SPARSE_FIELD_NUMBER: _ClassVar[int]
    SOURCE_ROWS_FIELD_NUMBER: _ClassVar[int]
    CATEGORIES_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    SOURCE_VERSION_FIELD_NUMBER: _ClassVar[int]
    DATES_FIELD_NUMBER: _ClassVar[int]
    LABEL_TYPE_FIELD_NUMBER: _ClassVar[int]
    LABEL_IS_COLUMN_FIELD_NUMBER: _ClassVar[int]
    LABEL_MEAN_FIELD_NUMBER: _ClassVar[int]
    LABEL_VARIANCE_FIELD_NUMBER: _ClassVar[int]
    CLASS_SIZES_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    rows: int
    features: int
    classes: int
    columns: _containers.RepeatedScalarFieldContainer[str]
    label: str
    notes: _containers.RepeatedScalarFieldContainer[str]
    left_out_rows: int
    labels: _containers.RepeatedScalarFieldContainer[int]
    sparse: bool
    source_rows: int
    categories: _containers.RepeatedCompositeFieldContainer[Categories]
    names: _containers.RepeatedScalarFieldContainer[str]
    weight: float
    counts: _containers.RepeatedScalarFieldContainer[float]
    source_version: str
    dates: _containers.RepeatedScalarFieldContainer[int]
    label_type: str
    label_is_column: bool
    label_mean: float
    label_variance: float
    class_sizes: _containers.RepeatedCompositeFieldContainer[ClassSize]
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., rows: _Optional[int] = ..., features: _Optional[int] = ..., classes: _Optional[int] = ..., columns: _Optional[_Iterable[str]] = ..., label: _Optional[str] = ..., notes: _Optional[_Iterable[str]] = ..., left_out_rows: _Optional[int] = ..., labels: _Optional[_Iterable[int]] = ..., sparse: bool = ..., source_rows: _Optional[int] = ..., categories: _Optional[_Iterable[_Union[Categories, _Mapping]]] = ..., names: _Optional[_Iterable[str]] = ..., weight: _Optional[float] = ..., counts: _Optional[_Iterable[float]] = ..., source_version: _Optional[str] = ..., dates: _Optional[_Iterable[int]] = ..., label_type: _Optional[str] = ..., label_is_column: bool = ..., label_mean: _Optional[float] = ..., label_variance: _Optional[float] = ..., class_sizes: _Optional[_Iterable[_Union[ClassSize, _Mapping]]] = ...) -> None: ...

class Initial(_message.Message):
    __slots__ = ("shard", "term", "tensors", "offset", "tables", "rows", "table", "count", "has_versions")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    HAS_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    tensors: _containers.RepeatedCompositeFieldContainer[Tensor]
    offset: int
    tables: _containers.RepeatedCompositeFieldContainer[Table]
    rows: int
    table: int
    count: int
    has_versions: bool
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., tensors: _Optional[_Iterable[_Union[Tensor, _Mapping]]] = ..., offset: _Optional[int] = ..., tables: _Optional[_Iterable[_Union[Table, _Mapping]]] = ..., rows: _Optional[int] = ..., table: _Optional[int] = ..., count: _Optional[int] = ..., has_versions: bool = ...) -> None: ...

class Push(_message.Message):
    __slots__ = ("shard", "term", "step", "version", "samples", "loss", "denominator", "offset", "pull", "shared", "slot", "rest", "computing_s", "rows", "number")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    DENOMINATOR_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    PULL_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    SLOT_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    COMPUTING_S_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    version: int
    samples: int
    loss: float
    denominator: float
    offset: int
    pull: bool
    shared: bool
    slot: int
    rest: _containers.RepeatedCompositeFieldContainer[Addend]
    computing_s: float
    rows: int
    number: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ..., version: _Optional[int] = ..., samples: _Optional[int] = ..., loss: _Optional[float] = ..., denominator: _Optional[float] = ..., offset: _Optional[int] = ..., pull: bool = ..., shared: bool = ..., slot: _Optional[int] = ..., rest: _Optional[_Iterable[_Union[Addend, _Mapping]]] = ..., computing_s: _Optional[float] = ..., rows: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class Addend(_message.Message):
    __slots__ = ("term", "samples", "loss", "denominator", "rows")
    TERM_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    DENOMINATOR_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    term: int
    samples: int
    loss: float
    denominator: float
    rows: int
    def __init__(self, term: _Optional[int] = ..., samples: _Optional[int] = ..., loss: _Optional[float] = ..., denominator: _Optional[float] = ..., rows: _Optional[int] = ...) -> None: ...

class Scores(_message.Message):
    __slots__ = ("shard", "term", "step", "version", "loss", "metrics", "validation", "test")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    VALIDATION_FIELD_NUMBER: _ClassVar[int]
    TEST_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    version: int
    loss: float
    metrics: _containers.RepeatedCompositeFieldContainer[Metric]
    validation: ScoreSums
    test: ScoreSums
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ..., version: _Optional[int] = ..., loss: _Optional[float] = ..., metrics: _Optional[_Iterable[_Union[Metric, _Mapping]]] = ..., validation: _Optional[_Union[ScoreSums, _Mapping]] = ..., test: _Optional[_Union[ScoreSums, _Mapping]] = ...) -> None: ...

class ScoreSums(_message.Message):
    __slots__ = ("weight", "loss", "denominator", "totals", "class_weights", "correct", "positives", "negatives", "label_means", "label_m2", "left_out", "auc_error")
    class TotalsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class ClassWeightsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class CorrectEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class PositivesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    class NegativesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: float
        def __init__(self, key: _Optional[int] = ..., value: _Optional[float] = ...) -> None: ...
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    DENOMINATOR_FIELD_NUMBER: _ClassVar[int]
    TOTALS_FIELD_NUMBER: _ClassVar[int]
    CLASS_WEIGHTS_FIELD_NUMBER: _ClassVar[int]
    CORRECT_FIELD_NUMBER: _ClassVar[int]
    POSITIVES_FIELD_NUMBER: _ClassVar[int]
    NEGATIVES_FIELD_NUMBER: _ClassVar[int]
    LABEL_MEANS_FIELD_NUMBER: _ClassVar[int]
    LABEL_M2_FIELD_NUMBER: _ClassVar[int]
    LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    AUC_ERROR_FIELD_NUMBER: _ClassVar[int]
    weight: float
    loss: float
    denominator: float
    totals: _containers.ScalarMap[str, float]
    class_weights: _containers.ScalarMap[int, float]
    correct: _containers.ScalarMap[int, float]
    positives: _containers.ScalarMap[int, float]
    negatives: _containers.ScalarMap[int, float]
    label_means: _containers.RepeatedScalarFieldContainer[float]
    label_m2: _containers.RepeatedScalarFieldContainer[float]
    left_out: _containers.RepeatedScalarFieldContainer[str]
    auc_error: float
    def __init__(self, weight: _Optional[float] = ..., loss: _Optional[float] = ..., denominator: _Optional[float] = ..., totals: _Optional[_Mapping[str, float]] = ..., class_weights: _Optional[_Mapping[int, float]] = ..., correct: _Optional[_Mapping[int, float]] = ..., positives: _Optional[_Mapping[int, float]] = ..., negatives: _Optional[_Mapping[int, float]] = ..., label_means: _Optional[_Iterable[float]] = ..., label_m2: _Optional[_Iterable[float]] = ..., left_out: _Optional[_Iterable[str]] = ..., auc_error: _Optional[float] = ...) -> None: ...

class Metric(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: float
    def __init__(self, name: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...

class PullRows(_message.Message):
    __slots__ = ("shard", "term", "step", "table", "number")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    table: int
    number: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ..., table: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class Rows(_message.Message):
    __slots__ = ("number",)
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    number: int
    def __init__(self, number: _Optional[int] = ...) -> None: ...

class PushRows(_message.Message):
    __slots__ = ("shard", "term", "step", "table", "count", "offset")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    table: int
    count: int
    offset: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ..., table: _Optional[int] = ..., count: _Optional[int] = ..., offset: _Optional[int] = ...) -> None: ...

class Pushes(_message.Message):
    __slots__ = ("pushes",)
    PUSHES_FIELD_NUMBER: _ClassVar[int]
    pushes: _containers.RepeatedCompositeFieldContainer[Push]
    def __init__(self, pushes: _Optional[_Iterable[_Union[Push, _Mapping]]] = ...) -> None: ...

class Heartbeat(_message.Message):
    __slots__ = ("transfers", "fallback", "notes", "begins", "platform")
    TRANSFERS_FIELD_NUMBER: _ClassVar[int]
    FALLBACK_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    BEGINS_FIELD_NUMBER: _ClassVar[int]
    PLATFORM_FIELD_NUMBER: _ClassVar[int]
    transfers: bool
    fallback: str
    notes: _containers.RepeatedScalarFieldContainer[str]
    begins: bool
    platform: Platform
    def __init__(self, transfers: bool = ..., fallback: _Optional[str] = ..., notes: _Optional[_Iterable[str]] = ..., begins: bool = ..., platform: _Optional[_Union[Platform, _Mapping]] = ...) -> None: ...

class Leave(_message.Message):
    __slots__ = ("reason", "comes_back")
    REASON_FIELD_NUMBER: _ClassVar[int]
    COMES_BACK_FIELD_NUMBER: _ClassVar[int]
    reason: str
    comes_back: bool
    def __init__(self, reason: _Optional[str] = ..., comes_back: bool = ...) -> None: ...

class Failure(_message.Message):
    __slots__ = ("reason", "kind")
    REASON_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    reason: str
    kind: FailureKind
    def __init__(self, reason: _Optional[str] = ..., kind: _Optional[_Union[FailureKind, str]] = ...) -> None: ...

class Refusal(_message.Message):
    __slots__ = ("code", "shard", "step", "reason")
    class Code(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        CODE_UNSPECIFIED: _ClassVar[Refusal.Code]
        CODE_FENCED: _ClassVar[Refusal.Code]
        CODE_DUPLICATE: _ClassVar[Refusal.Code]
        CODE_GAP: _ClassVar[Refusal.Code]
        CODE_INVALID: _ClassVar[Refusal.Code]
        CODE_SUPERSEDED: _ClassVar[Refusal.Code]
        CODE_STALE: _ClassVar[Refusal.Code]
    CODE_UNSPECIFIED: Refusal.Code
    CODE_FENCED: Refusal.Code
    CODE_DUPLICATE: Refusal.Code
    CODE_GAP: Refusal.Code
    CODE_INVALID: Refusal.Code
    CODE_SUPERSEDED: Refusal.Code
    CODE_STALE: Refusal.Code
    CODE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    code: Refusal.Code
    shard: int
    step: int
    reason: str
    def __init__(self, code: _Optional[_Union[Refusal.Code, str]] = ..., shard: _Optional[int] = ..., step: _Optional[int] = ..., reason: _Optional[str] = ...) -> None: ...

class Acknowledged(_message.Message):
    __slots__ = ("shard", "term", "step")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ...) -> None: ...

class JobEnded(_message.Message):
    __slots__ = ("job_id", "status", "reason")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    status: JobState
    reason: str
    def __init__(self, job_id: _Optional[str] = ..., status: _Optional[_Union[JobState, str]] = ..., reason: _Optional[str] = ...) -> None: ...

class SubmitRequest(_message.Message):
    __slots__ = ("job_id", "job_json", "name", "user")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    job_json: str
    name: str
    user: str
    def __init__(self, job_id: _Optional[str] = ..., job_json: _Optional[str] = ..., name: _Optional[str] = ..., user: _Optional[str] = ...) -> None: ...

class SubmitResponse(_message.Message):
    __slots__ = ("job_id",)
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    def __init__(self, job_id: _Optional[str] = ...) -> None: ...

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
    __slots__ = ("job_id", "last", "payload")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    last: bool
    payload: bytes
    def __init__(self, job_id: _Optional[str] = ..., last: bool = ..., payload: _Optional[bytes] = ...) -> None: ...

class WriteResultsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReadFilesRequest(_message.Message):
    __slots__ = ("job_id", "returned", "unless_fetched", "is_preview")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    RETURNED_FIELD_NUMBER: _ClassVar[int]
    UNLESS_FETCHED_FIELD_NUMBER: _ClassVar[int]
    IS_PREVIEW_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    returned: bool
    unless_fetched: bool
    is_preview: bool
    def __init__(self, job_id: _Optional[str] = ..., returned: bool = ..., unless_fetched: bool = ..., is_preview: bool = ...) -> None: ...

class ReadFilesResponse(_message.Message):
    __slots__ = ("key", "payload")
    KEY_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    key: str
    payload: bytes
    def __init__(self, key: _Optional[str] = ..., payload: _Optional[bytes] = ...) -> None: ...

class ListJobsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListJobsResponse(_message.Message):
    __slots__ = ("jobs", "keeps_results")
    JOBS_FIELD_NUMBER: _ClassVar[int]
    KEEPS_RESULTS_FIELD_NUMBER: _ClassVar[int]
    jobs: _containers.RepeatedCompositeFieldContainer[JobSummary]
    keeps_results: bool
    def __init__(self, jobs: _Optional[_Iterable[_Union[JobSummary, _Mapping]]] = ..., keeps_results: bool = ...) -> None: ...

class JobSummary(_message.Message):
    __slots__ = ("job_id", "name", "key", "submitted_by", "model", "state", "reason", "submitted_at", "started_at", "ended_at", "steps", "total_steps", "loss")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SUBMITTED_BY_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SUBMITTED_AT_FIELD_NUMBER: _ClassVar[int]
    STARTED_AT_FIELD_NUMBER: _ClassVar[int]
    ENDED_AT_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    name: str
    key: str
    submitted_by: str
    model: str
    state: JobState
    reason: str
    submitted_at: float
    started_at: float
    ended_at: float
    steps: int
    total_steps: int
    loss: float
    def __init__(self, job_id: _Optional[str] = ..., name: _Optional[str] = ..., key: _Optional[str] = ..., submitted_by: _Optional[str] = ..., model: _Optional[str] = ..., state: _Optional[_Union[JobState, str]] = ..., reason: _Optional[str] = ..., submitted_at: _Optional[float] = ..., started_at: _Optional[float] = ..., ended_at: _Optional[float] = ..., steps: _Optional[int] = ..., total_steps: _Optional[int] = ..., loss: _Optional[float] = ...) -> None: ...

class ResumeRequest(_message.Message):
    __slots__ = ("job", "finished_steps", "chunk")
    JOB_FIELD_NUMBER: _ClassVar[int]
    FINISHED_STEPS_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    job: SubmitRequest
    finished_steps: int
    chunk: SnapshotChunk
    def __init__(self, job: _Optional[_Union[SubmitRequest, _Mapping]] = ..., finished_steps: _Optional[int] = ..., chunk: _Optional[_Union[SnapshotChunk, _Mapping]] = ...) -> None: ...

class ResumeResponse(_message.Message):
    __slots__ = ("resumed",)
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    resumed: bool
    def __init__(self, resumed: bool = ...) -> None: ...

class ReadSnapshotRequest(_message.Message):
    __slots__ = ("job_id",)
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    def __init__(self, job_id: _Optional[str] = ...) -> None: ...

class ReadSnapshotResponse(_message.Message):
    __slots__ = ("chunk", "key")
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    chunk: SnapshotChunk
    key: str
    def __init__(self, chunk: _Optional[_Union[SnapshotChunk, _Mapping]] = ..., key: _Optional[str] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("partition", "sha256", "payload")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    partition: int
    sha256: bytes
    payload: bytes
    def __init__(self, partition: _Optional[int] = ..., sha256: _Optional[bytes] = ..., payload: _Optional[bytes] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ("job_id", "without_data")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_DATA_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    without_data: bool
    def __init__(self, job_id: _Optional[str] = ..., without_data: bool = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("job_id", "job_json", "state", "reason", "cause", "refusals", "fallbacks", "version", "clock", "total_steps", "workers", "shards", "waiting_for", "staleness", "rejected", "bytes_received", "bytes_sent", "loss", "seconds", "samples", "stats", "moments", "durability", "left", "table_rows", "removed_rows", "partitions", "failure", "steps_per_epoch", "validation", "best", "test", "submitted_by", "bytes_shared", "snapshot_bytes", "lacks_state", "bottleneck", "name", "key", "waiting_jobs", "snapshot_age_s", "disk_error", "platforms", "unrepeatable")
    class StalenessEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class RejectedEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class TableRowsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    REFUSALS_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FOR_FIELD_NUMBER: _ClassVar[int]
    STALENESS_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    BYTES_RECEIVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_SENT_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    STATS_FIELD_NUMBER: _ClassVar[int]
    MOMENTS_FIELD_NUMBER: _ClassVar[int]
    DURABILITY_FIELD_NUMBER: _ClassVar[int]
    LEFT_FIELD_NUMBER: _ClassVar[int]
    TABLE_ROWS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_ROWS_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    STEPS_PER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    VALIDATION_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    TEST_FIELD_NUMBER: _ClassVar[int]
    SUBMITTED_BY_FIELD_NUMBER: _ClassVar[int]
    BYTES_SHARED_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_BYTES_FIELD_NUMBER: _ClassVar[int]
    LACKS_STATE_FIELD_NUMBER: _ClassVar[int]
    BOTTLENECK_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    WAITING_JOBS_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_AGE_S_FIELD_NUMBER: _ClassVar[int]
    DISK_ERROR_FIELD_NUMBER: _ClassVar[int]
    PLATFORMS_FIELD_NUMBER: _ClassVar[int]
    UNREPEATABLE_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    job_json: str
    state: JobState
    reason: str
    cause: Cause
    refusals: _containers.RepeatedScalarFieldContainer[str]
    fallbacks: _containers.RepeatedScalarFieldContainer[str]
    version: int
    clock: _containers.RepeatedScalarFieldContainer[int]
    total_steps: int
    workers: _containers.RepeatedCompositeFieldContainer[WorkerStatus]
    shards: _containers.RepeatedCompositeFieldContainer[ShardStatus]
    waiting_for: _containers.RepeatedCompositeFieldContainer[Wait]
    staleness: _containers.ScalarMap[int, int]
    rejected: _containers.ScalarMap[str, int]
    bytes_received: int
    bytes_sent: int
    loss: float
    seconds: float
    samples: int
    stats: DatasetStats
    moments: bytes
    durability: str
    left: _containers.RepeatedCompositeFieldContainer[WorkerStatus]
    table_rows: _containers.ScalarMap[str, int]
    removed_rows: int
    partitions: _containers.RepeatedCompositeFieldContainer[PartitionStatus]
    failure: FailureKind
    steps_per_epoch: float
    validation: Validation
    best: Validation
    test: _containers.RepeatedCompositeFieldContainer[Metric]
    submitted_by: str
    bytes_shared: int
    snapshot_bytes: int
    lacks_state: bool
    bottleneck: str
    name: str
    key: str
    waiting_jobs: int
    snapshot_age_s: float
    disk_error: str
    platforms: _containers.RepeatedCompositeFieldContainer[Platform]
    unrepeatable: str
    def __init__(self, job_id: _Optional[str] = ..., job_json: _Optional[str] = ..., state: _Optional[_Union[JobState, str]] = ..., reason: _Optional[str] = ..., cause: _Optional[_Union[Cause, str]] = ..., refusals: _Optional[_Iterable[str]] = ..., fallbacks: _Optional[_Iterable[str]] = ..., version: _Optional[int] = ..., clock: _Optional[_Iterable[int]] = ..., total_steps: _Optional[int] = ..., workers: _Optional[_Iterable[_Union[WorkerStatus, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[ShardStatus, _Mapping]]] = ..., waiting_for: _Optional[_Iterable[_Union[Wait, _Mapping]]] = ..., staleness: _Optional[_Mapping[int, int]] = ..., rejected: _Optional[_Mapping[str, int]] = ..., bytes_received: _Optional[int] = ..., bytes_sent: _Optional[int] = ..., loss: _Optional[float] = ..., seconds: _Optional[float] = ..., samples: _Optional[int] = ..., stats: _Optional[_Union[DatasetStats, _Mapping]] = ..., moments: _Optional[bytes] = ..., durability: _Optional[str] = ..., left: _Optional[_Iterable[_Union[WorkerStatus, _Mapping]]] = ..., table_rows: _Optional[_Mapping[str, int]] = ..., removed_rows: _Optional[int] = ..., partitions: _Optional[_Iterable[_Union[PartitionStatus, _Mapping]]] = ..., failure: _Optional[_Union[FailureKind, str]] = ..., steps_per_epoch: _Optional[float] = ..., validation: _Optional[_Union[Validation, _Mapping]] = ..., best: _Optional[_Union[Validation, _Mapping]] = ..., test: _Optional[_Iterable[_Union[Metric, _Mapping]]] = ..., submitted_by: _Optional[str] = ..., bytes_shared: _Optional[int] = ..., snapshot_bytes: _Optional[int] = ..., lacks_state: bool = ..., bottleneck: _Optional[str] = ..., name: _Optional[str] = ..., key: _Optional[str] = ..., waiting_jobs: _Optional[int] = ..., snapshot_age_s: _Optional[float] = ..., disk_error: _Optional[str] = ..., platforms: _Optional[_Iterable[_Union[Platform, _Mapping]]] = ..., unrepeatable: _Optional[str] = ...) -> None: ...

class PartitionStatus(_message.Message):
    __slots__ = ("partition", "address", "state", "ready", "version", "start", "elements", "bytes_received", "bytes_sent")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    ELEMENTS_FIELD_NUMBER: _ClassVar[int]
    BYTES_RECEIVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_SENT_FIELD_NUMBER: _ClassVar[int]
    partition: int
    address: str
    state: str
    ready: bool
    version: int
    start: int
    elements: int
    bytes_received: int
    bytes_sent: int
    def __init__(self, partition: _Optional[int] = ..., address: _Optional[str] = ..., state: _Optional[str] = ..., ready: bool = ..., version: _Optional[int] = ..., start: _Optional[int] = ..., elements: _Optional[int] = ..., bytes_received: _Optional[int] = ..., bytes_sent: _Optional[int] = ...) -> None: ...

class WorkerStatus(_message.Message):
    __slots__ = ("name", "host", "pid", "shards", "silent_s", "pushes", "rejected", "lag", "state", "failure", "site", "reasons", "waits", "activity", "activity_s", "work", "waits_for", "processes", "computing_s", "sending_s", "receiving_s", "waiting_s", "platform")
    class ReasonsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    SILENT_S_FIELD_NUMBER: _ClassVar[int]
    PUSHES_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    SITE_FIELD_NUMBER: _ClassVar[int]
    REASONS_FIELD_NUMBER: _ClassVar[int]
    WAITS_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_S_FIELD_NUMBER: _ClassVar[int]
    WORK_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_FIELD_NUMBER: _ClassVar[int]
    PROCESSES_FIELD_NUMBER: _ClassVar[int]
    COMPUTING_S_FIELD_NUMBER: _ClassVar[int]
    SENDING_S_FIELD_NUMBER: _ClassVar[int]
    RECEIVING_S_FIELD_NUMBER: _ClassVar[int]
    WAITING_S_FIELD_NUMBER: _ClassVar[int]
    PLATFORM_FIELD_NUMBER: _ClassVar[int]
    name: str
    host: str
    pid: int
    shards: _containers.RepeatedScalarFieldContainer[int]
    silent_s: float
    pushes: int
    rejected: int
    lag: int
    state: WorkerState
    failure: str
    site: str
    reasons: _containers.ScalarMap[str, int]
    waits: str
    activity: WorkerActivity
    activity_s: float
    work: str
    waits_for: _containers.RepeatedScalarFieldContainer[str]
    processes: int
    computing_s: float
    sending_s: float
    receiving_s: float
    waiting_s: float
    platform: Platform
    def __init__(self, name: _Optional[str] = ..., host: _Optional[str] = ..., pid: _Optional[int] = ..., shards: _Optional[_Iterable[int]] = ..., silent_s: _Optional[float] = ..., pushes: _Optional[int] = ..., rejected: _Optional[int] = ..., lag: _Optional[int] = ..., state: _Optional[_Union[WorkerState, str]] = ..., failure: _Optional[str] = ..., site: _Optional[str] = ..., reasons: _Optional[_Mapping[str, int]] = ..., waits: _Optional[str] = ..., activity: _Optional[_Union[WorkerActivity, str]] = ..., activity_s: _Optional[float] = ..., work: _Optional[str] = ..., waits_for: _Optional[_Iterable[str]] = ..., processes: _Optional[int] = ..., computing_s: _Optional[float] = ..., sending_s: _Optional[float] = ..., receiving_s: _Optional[float] = ..., waiting_s: _Optional[float] = ..., platform: _Optional[_Union[Platform, _Mapping]] = ...) -> None: ...

class ShardStatus(_message.Message):
    __slots__ = ("shard", "clock", "worker", "term", "rows")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CLOCK_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    clock: int
    worker: str
    term: int
    rows: int
    def __init__(self, shard: _Optional[int] = ..., clock: _Optional[int] = ..., worker: _Optional[str] = ..., term: _Optional[int] = ..., rows: _Optional[int] = ...) -> None: ...

class Wait(_message.Message):
    __slots__ = ("shard", "worker", "since_s", "reason", "heard_s", "then", "due_s")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    WORKER_FIELD_NUMBER: _ClassVar[int]
    SINCE_S_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    HEARD_S_FIELD_NUMBER: _ClassVar[int]
    THEN_FIELD_NUMBER: _ClassVar[int]
    DUE_S_FIELD_NUMBER: _ClassVar[int]
    shard: int
    worker: str
    since_s: float
    reason: str
    heard_s: float
    then: str
    due_s: float
    def __init__(self, shard: _Optional[int] = ..., worker: _Optional[str] = ..., since_s: _Optional[float] = ..., reason: _Optional[str] = ..., heard_s: _Optional[float] = ..., then: _Optional[str] = ..., due_s: _Optional[float] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("after_step", "job_id", "after_validation")
    AFTER_STEP_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    AFTER_VALIDATION_FIELD_NUMBER: _ClassVar[int]
    after_step: int
    job_id: str
    after_validation: int
    def __init__(self, after_step: _Optional[int] = ..., job_id: _Optional[str] = ..., after_validation: _Optional[int] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("status", "points", "validations")
    STATUS_FIELD_NUMBER: _ClassVar[int]
    POINTS_FIELD_NUMBER: _ClassVar[int]
    VALIDATIONS_FIELD_NUMBER: _ClassVar[int]
    status: StatusResponse
    points: _containers.RepeatedCompositeFieldContainer[Point]
    validations: _containers.RepeatedCompositeFieldContainer[Validation]
    def __init__(self, status: _Optional[_Union[StatusResponse, _Mapping]] = ..., points: _Optional[_Iterable[_Union[Point, _Mapping]]] = ..., validations: _Optional[_Iterable[_Union[Validation, _Mapping]]] = ...) -> None: ...

class Point(_message.Message):
    __slots__ = ("step", "version", "seconds", "loss", "samples")
    STEP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    step: int
    version: int
    seconds: float
    loss: float
    samples: int
    def __init__(self, step: _Optional[int] = ..., version: _Optional[int] = ..., seconds: _Optional[float] = ..., loss: _Optional[float] = ..., samples: _Optional[int] = ...) -> None: ...

class Validation(_message.Message):
    __slots__ = ("step", "version", "seconds", "epoch", "loss", "metrics")
    STEP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    LOSS_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    step: int
    version: int
    seconds: float
    epoch: float
    loss: float
    metrics: _containers.RepeatedCompositeFieldContainer[Metric]
    def __init__(self, step: _Optional[int] = ..., version: _Optional[int] = ..., seconds: _Optional[float] = ..., epoch: _Optional[float] = ..., loss: _Optional[float] = ..., metrics: _Optional[_Iterable[_Union[Metric, _Mapping]]] = ...) -> None: ...

class PullRequest(_message.Message):
    __slots__ = ("job_id", "best")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    best: bool
    def __init__(self, job_id: _Optional[str] = ..., best: bool = ...) -> None: ...

class PullResponse(_message.Message):
    __slots__ = ("job_id", "layout", "dtype", "version", "offset", "rows", "key", "payload")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    DTYPE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    layout: Layout
    dtype: str
    version: int
    offset: int
    rows: TableChunk
    key: str
    payload: bytes
    def __init__(self, job_id: _Optional[str] = ..., layout: _Optional[_Union[Layout, _Mapping]] = ..., dtype: _Optional[str] = ..., version: _Optional[int] = ..., offset: _Optional[int] = ..., rows: _Optional[_Union[TableChunk, _Mapping]] = ..., key: _Optional[str] = ..., payload: _Optional[bytes] = ...) -> None: ...

class TableChunk(_message.Message):
    __slots__ = ("table", "count", "total", "has_versions")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    HAS_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    table: int
    count: int
    total: int
    has_versions: bool
    def __init__(self, table: _Optional[int] = ..., count: _Optional[int] = ..., total: _Optional[int] = ..., has_versions: bool = ...) -> None: ...

class StopRequest(_message.Message):
    __slots__ = ("reason", "job_id", "user", "interrupt")
    REASON_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    INTERRUPT_FIELD_NUMBER: _ClassVar[int]
    reason: str
    job_id: str
    user: str
    interrupt: bool
    def __init__(self, reason: _Optional[str] = ..., job_id: _Optional[str] = ..., user: _Optional[str] = ..., interrupt: bool = ...) -> None: ...

class StopResponse(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class PrioritizeRequest(_message.Message):
    __slots__ = ("job_id", "user")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    user: str
    def __init__(self, job_id: _Optional[str] = ..., user: _Optional[str] = ...) -> None: ...

class PrioritizeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SetPolicyRequest(_message.Message):
    __slots__ = ("mode", "backup_workers", "staleness", "max_delay", "job_id", "user")
    MODE_FIELD_NUMBER: _ClassVar[int]
    BACKUP_WORKERS_FIELD_NUMBER: _ClassVar[int]
    STALENESS_FIELD_NUMBER: _ClassVar[int]
    MAX_DELAY_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    USER_FIELD_NUMBER: _ClassVar[int]
    mode: str
    backup_workers: int
    staleness: int
    max_delay: int
    job_id: str
    user: str
    def __init__(self, mode: _Optional[str] = ..., backup_workers: _Optional[int] = ..., staleness: _Optional[int] = ..., max_delay: _Optional[int] = ..., job_id: _Optional[str] = ..., user: _Optional[str] = ...) -> None: ...

class SetPolicyResponse(_message.Message):
    __slots__ = ("version", "job_json")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    JOB_JSON_FIELD_NUMBER: _ClassVar[int]
    version: int
    job_json: str
    def __init__(self, version: _Optional[int] = ..., job_json: _Optional[str] = ...) -> None: ...

class SnapshotRequest(_message.Message):
    __slots__ = ("job_id",)
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    def __init__(self, job_id: _Optional[str] = ...) -> None: ...

class SnapshotResponse(_message.Message):
    __slots__ = ("version", "theta_sha256", "file")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    THETA_SHA256_FIELD_NUMBER: _ClassVar[int]
    FILE_FIELD_NUMBER: _ClassVar[int]
    version: int
    theta_sha256: str
    file: str
    def __init__(self, version: _Optional[int] = ..., theta_sha256: _Optional[str] = ..., file: _Optional[str] = ...) -> None: ...

class TimelineRequest(_message.Message):
    __slots__ = ("job_id", "max_spans", "max_points")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    MAX_SPANS_FIELD_NUMBER: _ClassVar[int]
    MAX_POINTS_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    max_spans: int
    max_points: int
    def __init__(self, job_id: _Optional[str] = ..., max_spans: _Optional[int] = ..., max_points: _Optional[int] = ...) -> None: ...

class TimelineResponse(_message.Message):
    __slots__ = ("spans", "workers", "job_id", "unfinished", "steps", "losses", "validations", "deaths")
    SPANS_FIELD_NUMBER: _ClassVar[int]
    WORKERS_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    UNFINISHED_FIELD_NUMBER: _ClassVar[int]
    STEPS_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    VALIDATIONS_FIELD_NUMBER: _ClassVar[int]
    DEATHS_FIELD_NUMBER: _ClassVar[int]
    spans: _containers.RepeatedCompositeFieldContainer[Span]
    workers: _containers.RepeatedScalarFieldContainer[str]
    job_id: str
    unfinished: _containers.RepeatedCompositeFieldContainer[Span]
    steps: _containers.RepeatedScalarFieldContainer[int]
    losses: _containers.RepeatedScalarFieldContainer[float]
    validations: _containers.RepeatedCompositeFieldContainer[Validation]
    deaths: _containers.RepeatedCompositeFieldContainer[Death]
    def __init__(self, spans: _Optional[_Iterable[_Union[Span, _Mapping]]] = ..., workers: _Optional[_Iterable[str]] = ..., job_id: _Optional[str] = ..., unfinished: _Optional[_Iterable[_Union[Span, _Mapping]]] = ..., steps: _Optional[_Iterable[int]] = ..., losses: _Optional[_Iterable[float]] = ..., validations: _Optional[_Iterable[_Union[Validation, _Mapping]]] = ..., deaths: _Optional[_Iterable[_Union[Death, _Mapping]]] = ...) -> None: ...

class Death(_message.Message):
    __slots__ = ("worker", "start", "end")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    worker: str
    start: float
    end: float
    def __init__(self, worker: _Optional[str] = ..., start: _Optional[float] = ..., end: _Optional[float] = ...) -> None: ...

class Span(_message.Message):
    __slots__ = ("worker", "shard", "step", "start", "end", "lost")
    WORKER_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    worker: int
    shard: int
    step: int
    start: float
    end: float
    lost: bool
    def __init__(self, worker: _Optional[int] = ..., shard: _Optional[int] = ..., step: _Optional[int] = ..., start: _Optional[float] = ..., end: _Optional[float] = ..., lost: bool = ...) -> None: ...

class FollowRequest(_message.Message):
    __slots__ = ("lead", "begin", "prepare", "apply", "restage", "save", "capture", "over", "sum_up", "move", "keep", "check", "chunk", "keys")
    LEAD_FIELD_NUMBER: _ClassVar[int]
    BEGIN_FIELD_NUMBER: _ClassVar[int]
    PREPARE_FIELD_NUMBER: _ClassVar[int]
    APPLY_FIELD_NUMBER: _ClassVar[int]
    RESTAGE_FIELD_NUMBER: _ClassVar[int]
    SAVE_FIELD_NUMBER: _ClassVar[int]
    CAPTURE_FIELD_NUMBER: _ClassVar[int]
    OVER_FIELD_NUMBER: _ClassVar[int]
    SUM_UP_FIELD_NUMBER: _ClassVar[int]
    MOVE_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    lead: Lead
    begin: Begin
    prepare: Prepare
    apply: Apply
    restage: Restage
    save: Save
    capture: Capture
    over: Over
    sum_up: SumUp
    move: Move
    keep: Keep
    check: Check
    chunk: SnapshotChunk
    keys: KeyEntries
    def __init__(self, lead: _Optional[_Union[Lead, _Mapping]] = ..., begin: _Optional[_Union[Begin, _Mapping]] = ..., prepare: _Optional[_Union[Prepare, _Mapping]] = ..., apply: _Optional[_Union[Apply, _Mapping]] = ..., restage: _Optional[_Union[Restage, _Mapping]] = ..., save: _Optional[_Union[Save, _Mapping]] = ..., capture: _Optional[_Union[Capture, _Mapping]] = ..., over: _Optional[_Union[Over, _Mapping]] = ..., sum_up: _Optional[_Union[SumUp, _Mapping]] = ..., move: _Optional[_Union[Move, _Mapping]] = ..., keep: _Optional[_Union[Keep, _Mapping]] = ..., check: _Optional[_Union[Check, _Mapping]] = ..., chunk: _Optional[_Union[SnapshotChunk, _Mapping]] = ..., keys: _Optional[_Union[KeyEntries, _Mapping]] = ...) -> None: ...

class FollowResponse(_message.Message):
    __slots__ = ("following", "begun", "prepared", "initialised", "held", "bad", "saved", "beat", "sums", "broken", "moved", "logged", "checked")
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
    following: Following
    begun: Begun
    prepared: Prepared
    initialised: Initialised
    held: Held
    bad: Bad
    saved: Saved
    beat: Beat
    sums: Sums
    broken: Failure
    moved: Moved
    logged: Logged
    checked: Checked
    def __init__(self, following: _Optional[_Union[Following, _Mapping]] = ..., begun: _Optional[_Union[Begun, _Mapping]] = ..., prepared: _Optional[_Union[Prepared, _Mapping]] = ..., initialised: _Optional[_Union[Initialised, _Mapping]] = ..., held: _Optional[_Union[Held, _Mapping]] = ..., bad: _Optional[_Union[Bad, _Mapping]] = ..., saved: _Optional[_Union[Saved, _Mapping]] = ..., beat: _Optional[_Union[Beat, _Mapping]] = ..., sums: _Optional[_Union[Sums, _Mapping]] = ..., broken: _Optional[_Union[Failure, _Mapping]] = ..., moved: _Optional[_Union[Moved, _Mapping]] = ..., logged: _Optional[_Union[Logged, _Mapping]] = ..., checked: _Optional[_Union[Checked, _Mapping]] = ...) -> None: ...

class Lead(_message.Message):
    __slots__ = ("protocol", "partition", "partitions", "cluster")
    PROTOCOL_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    protocol: int
    partition: int
    partitions: int
    cluster: bytes
    def __init__(self, protocol: _Optional[int] = ..., partition: _Optional[int] = ..., partitions: _Optional[int] = ..., cluster: _Optional[bytes] = ...) -> None: ...

class Following(_message.Message):
    __slots__ = ("job_id", "versions", "port", "token", "reaches")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REACHES_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    versions: _containers.RepeatedScalarFieldContainer[int]
    port: int
    token: bytes
    reaches: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, job_id: _Optional[str] = ..., versions: _Optional[_Iterable[int]] = ..., port: _Optional[int] = ..., token: _Optional[bytes] = ..., reaches: _Optional[_Iterable[int]] = ...) -> None: ...

class Begin(_message.Message):
    __slots__ = ("job_id", "job_json", "version", "term", "train_json", "total_steps", "best", "source", "owner", "keeps", "most_state_bytes")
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
    TRAIN_JSON_FIELD_NUMBER: _ClassVar[int]
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    SOURCE_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    KEEPS_FIELD_NUMBER: _ClassVar[int]
    MOST_STATE_BYTES_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    job_json: str
    version: int
    term: int
    train_json: str
    total_steps: int
    best: int
    source: Begin.Source
    owner: str
    keeps: _containers.ScalarMap[str, bool]
    most_state_bytes: int
    def __init__(self, job_id: _Optional[str] = ..., job_json: _Optional[str] = ..., version: _Optional[int] = ..., term: _Optional[int] = ..., train_json: _Optional[str] = ..., total_steps: _Optional[int] = ..., best: _Optional[int] = ..., source: _Optional[_Union[Begin.Source, str]] = ..., owner: _Optional[str] = ..., keeps: _Optional[_Mapping[str, bool]] = ..., most_state_bytes: _Optional[int] = ...) -> None: ...

class Begun(_message.Message):
    __slots__ = ("error", "best", "is_invalid")
    ERROR_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    IS_INVALID_FIELD_NUMBER: _ClassVar[int]
    error: str
    best: int
    is_invalid: bool
    def __init__(self, error: _Optional[str] = ..., best: _Optional[int] = ..., is_invalid: bool = ...) -> None: ...

class Prepare(_message.Message):
    __slots__ = ("total_steps",)
    TOTAL_STEPS_FIELD_NUMBER: _ClassVar[int]
    total_steps: int
    def __init__(self, total_steps: _Optional[int] = ...) -> None: ...

class Prepared(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Initialised(_message.Message):
    __slots__ = ("layout_digest",)
    LAYOUT_DIGEST_FIELD_NUMBER: _ClassVar[int]
    layout_digest: bytes
    def __init__(self, layout_digest: _Optional[bytes] = ...) -> None: ...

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
    __slots__ = ("version", "step", "gradients", "squares")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    GRADIENTS_FIELD_NUMBER: _ClassVar[int]
    SQUARES_FIELD_NUMBER: _ClassVar[int]
    version: int
    step: int
    gradients: _containers.RepeatedCompositeFieldContainer[Counted]
    squares: float
    def __init__(self, version: _Optional[int] = ..., step: _Optional[int] = ..., gradients: _Optional[_Iterable[_Union[Counted, _Mapping]]] = ..., squares: _Optional[float] = ...) -> None: ...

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
    __slots__ = ("shard", "term", "step", "version", "samples", "denominator", "rest")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SAMPLES_FIELD_NUMBER: _ClassVar[int]
    DENOMINATOR_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    step: int
    version: int
    samples: int
    denominator: float
    rest: _containers.RepeatedCompositeFieldContainer[Counted]
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., step: _Optional[int] = ..., version: _Optional[int] = ..., samples: _Optional[int] = ..., denominator: _Optional[float] = ..., rest: _Optional[_Iterable[_Union[Counted, _Mapping]]] = ...) -> None: ...

class Restage(_message.Message):
    __slots__ = ("train_json",)
    TRAIN_JSON_FIELD_NUMBER: _ClassVar[int]
    train_json: str
    def __init__(self, train_json: _Optional[str] = ...) -> None: ...

class Save(_message.Message):
    __slots__ = ("common",)
    COMMON_FIELD_NUMBER: _ClassVar[int]
    common: int
    def __init__(self, common: _Optional[int] = ...) -> None: ...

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
    __slots__ = ("number", "best", "snapshot")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    BEST_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_FIELD_NUMBER: _ClassVar[int]
    number: int
    best: bool
    snapshot: bool
    def __init__(self, number: _Optional[int] = ..., best: bool = ..., snapshot: bool = ...) -> None: ...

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
    __slots__ = ("version", "bytes_received", "bytes_sent", "table_rows", "removed_rows", "fallbacks")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    BYTES_RECEIVED_FIELD_NUMBER: _ClassVar[int]
    BYTES_SENT_FIELD_NUMBER: _ClassVar[int]
    TABLE_ROWS_FIELD_NUMBER: _ClassVar[int]
    REMOVED_ROWS_FIELD_NUMBER: _ClassVar[int]
    FALLBACKS_FIELD_NUMBER: _ClassVar[int]
    version: int
    bytes_received: int
    bytes_sent: int
    table_rows: _containers.RepeatedScalarFieldContainer[int]
    removed_rows: int
    fallbacks: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, version: _Optional[int] = ..., bytes_received: _Optional[int] = ..., bytes_sent: _Optional[int] = ..., table_rows: _Optional[_Iterable[int]] = ..., removed_rows: _Optional[int] = ..., fallbacks: _Optional[_Iterable[str]] = ...) -> None: ...

class ReadRequest(_message.Message):
    __slots__ = ("number", "table", "finished_job_id")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    FINISHED_JOB_ID_FIELD_NUMBER: _ClassVar[int]
    number: int
    table: int
    finished_job_id: str
    def __init__(self, number: _Optional[int] = ..., table: _Optional[int] = ..., finished_job_id: _Optional[str] = ...) -> None: ...

class ReadResponse(_message.Message):
    __slots__ = ("rows", "chunk", "payload")
    ROWS_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    rows: TableChunk
    chunk: SnapshotChunk
    payload: bytes
    def __init__(self, rows: _Optional[_Union[TableChunk, _Mapping]] = ..., chunk: _Optional[_Union[SnapshotChunk, _Mapping]] = ..., payload: _Optional[bytes] = ...) -> None: ...

class KeyEntry(_message.Message):
    __slots__ = ("name", "role", "id", "added_s", "revoked_s", "signer")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    ADDED_S_FIELD_NUMBER: _ClassVar[int]
    REVOKED_S_FIELD_NUMBER: _ClassVar[int]
    SIGNER_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    id: str
    added_s: float
    revoked_s: float
    signer: str
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., id: _Optional[str] = ..., added_s: _Optional[float] = ..., revoked_s: _Optional[float] = ..., signer: _Optional[str] = ...) -> None: ...

class KeyEntries(_message.Message):
    __slots__ = ("keys",)
    KEYS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[KeyEntry]
    def __init__(self, keys: _Optional[_Iterable[_Union[KeyEntry, _Mapping]]] = ...) -> None: ...

class AddKeyRequest(_message.Message):
    __slots__ = ("name", "role", "replace")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    REPLACE_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    replace: bool
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., replace: bool = ...) -> None: ...

class AddKeyResponse(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: str
    def __init__(self, key: _Optional[str] = ...) -> None: ...

class ListKeysRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListKeysResponse(_message.Message):
    __slots__ = ("keys", "signer")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SIGNER_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedCompositeFieldContainer[KeyEntry]
    signer: str
    def __init__(self, keys: _Optional[_Iterable[_Union[KeyEntry, _Mapping]]] = ..., signer: _Optional[str] = ...) -> None: ...

class RevokeKeyRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class RevokeKeyResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class BackupRequest(_message.Message):
    __slots__ = ("is_from_coordinator",)
    IS_FROM_COORDINATOR_FIELD_NUMBER: _ClassVar[int]
    is_from_coordinator: bool
    def __init__(self, is_from_coordinator: bool = ...) -> None: ...

class BackupResponse(_message.Message):
    __slots__ = ("signer", "path", "payload")
    SIGNER_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    signer: str
    path: str
    payload: bytes
    def __init__(self, signer: _Optional[str] = ..., path: _Optional[str] = ..., payload: _Optional[bytes] = ...) -> None: ...
