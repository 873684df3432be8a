"""The limits for everything that a peer sends to a server, and for the resources that one named key may use.

`transport.bounds` enforces the limits on messages, `server.rpc.guard` those on calls, and `Quotas` the rest.
"""

from __future__ import annotations

from sys import maxsize

#: Counters stay exact in JSON and in floats, and a thousand of them can be added in 64 bits.
MAX_COUNT = 2**53

#: Examples in one push of a program. Their total over a job must stay a valid counter.
PROGRAM_SAMPLES = 2**32

#: Characters of a name or an id.
NAME = 256

#: Characters of a reason or another sentence.
TEXT = 2000

#: Shards of a job, and so the entries of most lists.
MAX_ENTRIES = 1 << 16

#: Characters of a job as JSON.
JOB_TEXT = 1 << 20

#: Characters of a setting that is a string, such as the name of a file.
JOB_VALUE = 4096

#: Dots in the name of a module.
MODULE_DEPTH = 32

#: Fields of a message, at any depth.
MAX_FIELDS = 1 << 21

#: Messages within a message, at any depth. Decoding needs about 100 bytes for each.
MAX_NESTED = 1 << 18

#: Marks a field that is limited only by the size of its message.
ANY = maxsize

_COLUMNS = "ShardStats.columns", "ShardStats.names", "Categories.values"

#: The length of each text and byte string, if it is not `NAME`. A name without a dot applies in every message.
LENGTHS = {
    "payload": ANY,
    **dict.fromkeys(("job_json", "settings_json"), JOB_TEXT),
    **dict.fromkeys(("Tensor.data", "Selection.keys"), ANY),
    **dict.fromkeys(("reason", "refusal", "notes", "block", "mode", "label"), TEXT),
    **dict.fromkeys(("Loop.identity", "origin", "Metric.name", "ScoreSums.totals", "ScoreSums.left_out"), TEXT),
    **dict.fromkeys(("Part.attachment", "Loop.blocks", "RunBlockRequest.value"), ANY),
    **dict.fromkeys((*_COLUMNS, "ClassSize.label", "ShardStats.source_version"), ANY),
    "Heartbeat.fallback": 500,
    "ProcessReport.error": 1 << 16,
    "Output.data": 1 << 21,
}

#: These texts are only shown to people, so a longer one is shortened instead of refused.
SHORTENED = {"reason", "refusal", "error", "notes", "fallback", "user", "host", "system", "versions"}

#: The number of entries in each list and map, if it is not `MAX_ENTRIES`.
ENTRIES = {
    **dict.fromkeys((*_COLUMNS, "counts", "ShardStats.dates", "Tensor.values"), ANY),
    **dict.fromkeys(("notes", "Scores.metrics", "ScoreSums.totals", "ScoreSums.left_out"), 4096),
    **dict.fromkeys(("ReportRequest.processes", "Connections.unreachable"), 1024),
    "ReportRequest.output": 1 << 14,
    **dict.fromkeys(("Join.features", "Invitation.hosts"), 128),
}

#: The largest value of each unsigned integer, if it is not `MAX_COUNT`. Floats are checked only if named here,
#: and must not be negative: a loss, for example, may be anything.
VALUES: dict[str, float] = {
    **dict.fromkeys(("Join.processes", "Loop.shards", "ReportRequest.planned"), MAX_ENTRIES),
    **dict.fromkeys(("computing_s", "bytes_per_s", "attempt"), MAX_COUNT),
    **dict.fromkeys(("Progress.sent", "Progress.received", "vector_bytes"), 1 << 40),
    "port": 65535,
    "PushRequest.samples": PROGRAM_SAMPLES,
    # The column numbers of sparse data may be hashes.
    "ShardStats.features": 2**63 - 1,
}

#: The open calls of a named key, by its role. A worker needs two, and two more for each process of a script.
OPEN_CALLS = {"viewer": 32, "member": 256, "admin": 256, "worker": 512}

#: These calls hold a job, an archive or parameters in memory, so a named key may have only a few of each open.
#: The unary Pull is not among them: it holds nothing while it waits, and all ranks must be able to wait at once.
LARGE_CALLS = {
    "ControlService/Submit",
    "ControlService/Resume",
    "ControlService/Pull",
    "ControlService/ReadSnapshot",
    "FileService/WriteProject",
    "FileService/WriteResults",
    "ProgramService/OpenProgram",
    "ProgramService/ReadProgram",
    "ParameterService/Create",
}
OPEN_LARGE_CALLS = 4

#: Rows that one read can select by their keys.
SELECTED_KEYS = 1 << 20

#: Values in the rows that one read selects.
SELECTED_VALUES = 1 << 26

#: Seconds for which the calls of a named key may keep all other calls waiting.
SLICE_S = 0.05

#: Seconds for which a stopped script may keep sending its state.
LAST_STATE_S = 600.0

#: Replaces `LAST_STATE_S` if an admin stops another key's script.
FOREIGN_STATE_S = 60.0

#: Bytes of the statistics of all shards, if each were as large as the largest.
STATISTICS_BYTES = 512 << 20

#: Shards of a named key's job. Assigning them takes quadratic time.
SHARDS = 1024

#: Characters of the patterns with wildcards in `optimizer.groups`.
PATTERN_TEXT = 10_000

#: The total length of the wildcard patterns times the total length of the tensors' names.
PATTERN_WORK = 5 * 10**8

#: Tensors whose values `task.start` gives in the job itself.
START_TENSORS = 4096

#: Connections to the gRPC port, unless the limit for open files is lower.
CONNECTIONS = 1 << 14

#: The waiting jobs of a named key.
WAITING_JOBS = 100

#: The waiting jobs of the server's own key.
OWN_WAITING_JOBS = 1000

#: Characters of settings in the list of jobs, for the waiting jobs of a key and again for its finished ones.
LISTED_TEXT = 4 * JOB_TEXT

#: Number of finished jobs that the server remembers for each key.
MAX_FINISHED = 1000

#: The default of `serve --keep-jobs`: the number of finished jobs of each key whose results stay on disk.
KEPT_JOBS = 100

#: The default of `serve --quota`, in GB.
QUOTA_GB = 10.0

#: The description of a script's state stays in memory, so each of its bytes counts as this many in the quota.
DESCRIPTION_WEIGHT = 100

#: Bytes that a named key has uploaded for jobs that it has not submitted.
UNCLAIMED_BYTES = 300 * 10**6

#: Bytes that a server keeps during one job about the workers and processes of a named key.
REMEMBERED_BYTES = 64 << 20

#: Bytes that the name of each worker or process counts towards `REMEMBERED_BYTES`.
NAME_BYTES = 8 << 10

#: Bytes of the header of a snapshot.
SNAPSHOT_HEADER = 32 << 20

#: JSON values in the header of a snapshot.
SNAPSHOT_VALUES = 1 << 20

#: Levels of nested records in the header of a snapshot.
SNAPSHOT_DEPTH = 8

#: Bytes of the largest header that the safetensors library reads.
READABLE_HEADER = 10**8

#: Characters of the names of all tensors, as JSON. A snapshot's header has each name several times.
TENSOR_NAMES = 6 << 20

#: Bytes of each part of a snapshot that appears in every status.
SNAPSHOT_SUMMARY = 1 << 20

#: Points in the loss history of a job.
HISTORY_POINTS = 100_000
