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
    CAUSE_ABANDONED: _ClassVar[Cause]
    CAUSE_PROGRAM: _ClassVar[Cause]
    CAUSE_MISSED_TARGET: _ClassVar[Cause]

class Topic(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    TOPIC_UNSPECIFIED: _ClassVar[Topic]
    TOPIC_DIVERGED: _ClassVar[Topic]
    TOPIC_STALLED: _ClassVar[Topic]
    TOPIC_NO_GAIN: _ClassVar[Topic]
    TOPIC_NEVER_PUSHED: _ClassVar[Topic]
    TOPIC_TRAINED_ALONE: _ClassVar[Topic]
    TOPIC_FALLBACK: _ClassVar[Topic]
    TOPIC_FAILED: _ClassVar[Topic]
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
CAUSE_ABANDONED: Cause
CAUSE_PROGRAM: Cause
CAUSE_MISSED_TARGET: Cause
TOPIC_UNSPECIFIED: Topic
TOPIC_DIVERGED: Topic
TOPIC_STALLED: Topic
TOPIC_NO_GAIN: Topic
TOPIC_NEVER_PUSHED: Topic
TOPIC_TRAINED_ALONE: Topic
TOPIC_FALLBACK: Topic
TOPIC_FAILED: Topic

class Platform(_message.Message):
    __slots__ = ("system", "versions", "arithmetic")
    SYSTEM_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    ARITHMETIC_FIELD_NUMBER: _ClassVar[int]
    system: str
    versions: str
    arithmetic: str
    def __init__(self, system: _Optional[str] = ..., versions: _Optional[str] = ..., arithmetic: _Optional[str] = ...) -> None: ...

class Output(_message.Message):
    __slots__ = ("number", "worker", "stream", "data")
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
    WORKER_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    number: int
    worker: str
    stream: Output.Stream
    data: bytes
    def __init__(self, number: _Optional[int] = ..., worker: _Optional[str] = ..., stream: _Optional[_Union[Output.Stream, str]] = ..., data: _Optional[bytes] = ...) -> None: ...

class DatasetStats(_message.Message):
    __slots__ = ("rows", "features", "classes", "columns", "label", "notes", "left_out_rows", "labels", "sparse", "categories", "names", "weight", "squared_weight", "source_version", "dates", "label_type", "label_is_column", "label_mean", "label_deviation", "class_sizes", "sites", "largest_shard_rows", "layout")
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
    SQUARED_WEIGHT_FIELD_NUMBER: _ClassVar[int]
    SOURCE_VERSION_FIELD_NUMBER: _ClassVar[int]
    DATES_FIELD_NUMBER: _ClassVar[int]
    LABEL_TYPE_FIELD_NUMBER: _ClassVar[int]
    LABEL_IS_COLUMN_FIELD_NUMBER: _ClassVar[int]
    LABEL_MEAN_FIELD_NUMBER: _ClassVar[int]
    LABEL_DEVIATION_FIELD_NUMBER: _ClassVar[int]
    CLASS_SIZES_FIELD_NUMBER: _ClassVar[int]
    SITES_FIELD_NUMBER: _ClassVar[int]
    LARGEST_SHARD_ROWS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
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
    squared_weight: float
    source_version: str
    dates: _containers.RepeatedScalarFieldContainer[int]
    label_type: str
    label_is_column: bool
    label_mean: float
    label_deviation: float
    class_sizes: _containers.RepeatedCompositeFieldContainer[ClassSize]
    sites: _containers.RepeatedCompositeFieldContainer[SiteSize]
    largest_shard_rows: int
    layout: ColumnLayout
    def __init__(self, rows: _Optional[int] = ..., features: _Optional[int] = ..., classes: _Optional[int] = ..., columns: _Optional[_Iterable[str]] = ..., label: _Optional[str] = ..., notes: _Optional[_Iterable[str]] = ..., left_out_rows: _Optional[int] = ..., labels: _Optional[_Iterable[int]] = ..., sparse: bool = ..., categories: _Optional[_Iterable[_Union[Categories, _Mapping]]] = ..., names: _Optional[_Iterable[str]] = ..., weight: _Optional[float] = ..., squared_weight: _Optional[float] = ..., source_version: _Optional[str] = ..., dates: _Optional[_Iterable[int]] = ..., label_type: _Optional[str] = ..., label_is_column: bool = ..., label_mean: _Optional[float] = ..., label_deviation: _Optional[float] = ..., class_sizes: _Optional[_Iterable[_Union[ClassSize, _Mapping]]] = ..., sites: _Optional[_Iterable[_Union[SiteSize, _Mapping]]] = ..., largest_shard_rows: _Optional[int] = ..., layout: _Optional[_Union[ColumnLayout, _Mapping]] = ...) -> None: ...

class ColumnLayout(_message.Message):
    __slots__ = ("width", "label", "weight", "weight_name", "chosen", "ignored", "hashed", "is_numbered", "is_csv_without_header")
    WIDTH_FIELD_NUMBER: _ClassVar[int]
    LABEL_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_NAME_FIELD_NUMBER: _ClassVar[int]
    CHOSEN_FIELD_NUMBER: _ClassVar[int]
    IGNORED_FIELD_NUMBER: _ClassVar[int]
    HASHED_FIELD_NUMBER: _ClassVar[int]
    IS_NUMBERED_FIELD_NUMBER: _ClassVar[int]
    IS_CSV_WITHOUT_HEADER_FIELD_NUMBER: _ClassVar[int]
    width: int
    label: int
    weight: int
    weight_name: str
    chosen: _containers.RepeatedScalarFieldContainer[int]
    ignored: _containers.RepeatedScalarFieldContainer[int]
    hashed: _containers.RepeatedScalarFieldContainer[int]
    is_numbered: bool
    is_csv_without_header: bool
    def __init__(self, width: _Optional[int] = ..., label: _Optional[int] = ..., weight: _Optional[int] = ..., weight_name: _Optional[str] = ..., chosen: _Optional[_Iterable[int]] = ..., ignored: _Optional[_Iterable[int]] = ..., hashed: _Optional[_Iterable[int]] = ..., is_numbered: bool = ..., is_csv_without_header: bool = ...) -> None: ...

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
    __slots__ = ("column", "values", "many", "counts", "rest", "whole", "shares")
    COLUMN_FIELD_NUMBER: _ClassVar[int]
    VALUES_FIELD_NUMBER: _ClassVar[int]
    MANY_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    REST_FIELD_NUMBER: _ClassVar[int]
    WHOLE_FIELD_NUMBER: _ClassVar[int]
    SHARES_FIELD_NUMBER: _ClassVar[int]
    column: int
    values: _containers.RepeatedScalarFieldContainer[str]
    many: bool
    counts: _containers.RepeatedScalarFieldContainer[int]
    rest: bool
    whole: bool
    shares: _containers.RepeatedScalarFieldContainer[float]
    def __init__(self, column: _Optional[int] = ..., values: _Optional[_Iterable[str]] = ..., many: bool = ..., counts: _Optional[_Iterable[int]] = ..., rest: bool = ..., whole: bool = ..., shares: _Optional[_Iterable[float]] = ...) -> None: ...

class Layout(_message.Message):
    __slots__ = ("tensors", "theta", "moves", "tables", "chunk_bytes", "job_id", "store_id")
    TENSORS_FIELD_NUMBER: _ClassVar[int]
    THETA_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    CHUNK_BYTES_FIELD_NUMBER: _ClassVar[int]
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    tensors: _containers.RepeatedCompositeFieldContainer[Tensor]
    theta: int
    moves: bool
    tables: _containers.RepeatedCompositeFieldContainer[Table]
    chunk_bytes: int
    job_id: str
    store_id: int
    def __init__(self, tensors: _Optional[_Iterable[_Union[Tensor, _Mapping]]] = ..., theta: _Optional[int] = ..., moves: bool = ..., tables: _Optional[_Iterable[_Union[Table, _Mapping]]] = ..., chunk_bytes: _Optional[int] = ..., job_id: _Optional[str] = ..., store_id: _Optional[int] = ...) -> None: ...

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

class Metric(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: float
    def __init__(self, name: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...

class JobEnded(_message.Message):
    __slots__ = ("job_id", "status", "reason")
    JOB_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    job_id: str
    status: JobState
    reason: str
    def __init__(self, job_id: _Optional[str] = ..., status: _Optional[_Union[JobState, str]] = ..., reason: _Optional[str] = ...) -> None: ...

class ResultWarning(_message.Message):
    __slots__ = ("topic", "text")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    topic: Topic
    text: str
    def __init__(self, topic: _Optional[_Union[Topic, str]] = ..., text: _Optional[str] = ...) -> None: ...

class SnapshotChunk(_message.Message):
    __slots__ = ("partition", "sha256", "payload")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    partition: int
    sha256: bytes
    payload: bytes
    def __init__(self, partition: _Optional[int] = ..., sha256: _Optional[bytes] = ..., payload: _Optional[bytes] = ...) -> None: ...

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

class Selection(_message.Message):
    __slots__ = ("dense", "keys")
    class KeysEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    DENSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    dense: bool
    keys: _containers.ScalarMap[str, bytes]
    def __init__(self, dense: bool = ..., keys: _Optional[_Mapping[str, bytes]] = ...) -> None: ...

class Rollback(_message.Message):
    __slots__ = ("from_version", "to_version", "term", "lost_before_term")
    FROM_VERSION_FIELD_NUMBER: _ClassVar[int]
    TO_VERSION_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LOST_BEFORE_TERM_FIELD_NUMBER: _ClassVar[int]
    from_version: int
    to_version: int
    term: int
    lost_before_term: int
    def __init__(self, from_version: _Optional[int] = ..., to_version: _Optional[int] = ..., term: _Optional[int] = ..., lost_before_term: _Optional[int] = ...) -> None: ...
