"""The metrics of a server, as pure functions of its totals and its status.

Anyone who can reach the port can read them, so they contain no names and no text from jobs or workers. Every label has
a fixed set of values.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from paramserver.server.partition.totals import Totals
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.states import enum_name

JOB_STATES = ("idle", "statistics", "initialise", "train", "done", "failed", "stopped")
WORKER_STATES = ("ready", "silent", "stuck", "slow", "failed")


def traffic_metrics(totals: Totals) -> Iterator[Metric]:
    """Yield the metrics that every server has, including followers."""
    yield CounterMetricFamily(
        "paramserver_received_bytes", "Tensor bytes received from workers.", totals.bytes_received
    )
    yield CounterMetricFamily("paramserver_sent_bytes", "Tensor bytes sent to workers.", totals.bytes_sent)
    yield CounterMetricFamily(
        "paramserver_shared_bytes", "Estimate of the tensor bytes exchanged in shared memory.", totals.bytes_shared
    )


def training_metrics(totals: Totals, status: pb.StatusResponse, unix_time: float) -> Iterator[Metric]:
    """Yield the metrics of the server that runs the jobs; `unix_time` is the time of the status."""
    yield CounterMetricFamily("paramserver_steps", "Training steps completed.", totals.steps)
    yield CounterMetricFamily("paramserver_examples", "Examples in the applied gradients.", totals.examples)
    if status.HasField("loss"):
        description = "Recent loss of the current job, or the loss of its result once that is scored."
        yield GaugeMetricFamily("paramserver_loss", description, status.loss)

    state = enum_name(pb.JobState, status.state)
    yield _by_label(
        GaugeMetricFamily("paramserver_job_state", "1 for the state of the current job, else 0.", labels=["state"]),
        {each: each == state for each in JOB_STATES},
    )
    yield GaugeMetricFamily("paramserver_waiting_jobs", "Jobs that wait for their turn.", status.waiting_jobs)

    workers = Counter(enum_name(pb.WorkerState, worker.state) for worker in status.workers)
    yield _by_label(
        GaugeMetricFamily("paramserver_workers", "Connected workers.", labels=["state"]),
        {each: workers[each] for each in WORKER_STATES},
    )
    seconds = totals.seconds
    yield _by_label(
        CounterMetricFamily("paramserver_worker_seconds", "Time of all workers in training.", labels=["activity"]),
        {"computing": seconds.computing, "transfer": seconds.transfer, "waiting": seconds.waiting},
    )
    yield CounterMetricFamily(
        "paramserver_worker_deaths", "Workers that lost their connection or fell silent.", totals.deaths
    )

    yield GaugeMetricFamily(
        "paramserver_disk_failing", "1 if the job's last write to disk has failed, else 0.", bool(status.disk_error)
    )
    if status.HasField("snapshot_age_s"):
        yield GaugeMetricFamily(
            "paramserver_snapshot_timestamp_seconds",
            "Unix time of the current job's newest snapshot.",
            round(unix_time - status.snapshot_age_s, 3),
        )
        yield GaugeMetricFamily(
            "paramserver_snapshot_interval_seconds",
            "The current time between the job's snapshots.",
            status.snapshot_every_s,
        )


def _by_label(family: CounterMetricFamily | GaugeMetricFamily, values: Mapping[str, float]) -> Metric:
    for label, value in values.items():
        family.add_metric([label], value)
    return family
