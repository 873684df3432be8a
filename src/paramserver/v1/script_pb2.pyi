from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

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

class LoadStateResponse(_message.Message):
    __slots__ = ("payload",)
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    def __init__(self, payload: _Optional[bytes] = ...) -> None: ...
