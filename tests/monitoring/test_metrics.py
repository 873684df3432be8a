"""The metrics of real servers agree with what their jobs and workers have done."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from paramserver.server.monitoring.metrics import training_metrics
from paramserver.server.monitoring.metrics_port import MAX_CONNECTIONS, MAX_REQUEST_BYTES
from paramserver.server.partition.totals import Totals
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.address import split_address
from tests.monitoring.scraping import METRICS, Scraper, request
from tests.support.processes.cluster import DEADLINE_S, Cluster, signal_family, until
from tests.support.processes.servers import Servers, kill, partitioned
from tests.support.storage.file_size_limit import resource_limit
from tests.support.workloads.regression import FEATURES, ROWS, data, job

#: The weights and the intercept, as float64.
THETA_BYTES = 8 * (FEATURES + 1)
ACTIVITIES = ("computing", "transfer", "waiting")


def counters(values: dict[str, float]) -> dict[str, float]:
    return {name: value for name, value in values.items() if "_total" in name}


@pytest.mark.long
def test_counters_add_up_over_jobs_and_workers(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", *METRICS)
    scraper, began = Scraper(cluster, control), time.monotonic()
    idle = scraper.values()
    assert (idle["job_state:idle"], idle["steps_total"], idle["workers:ready"]) == (1, 0, 0)
    assert "loss" not in idle

    worker = cluster.worker(control, "w0", "--transport", "stream")
    status = control.train(job(data__shards=1, data__batch_size=0, train__steps=30))
    first = scraper.when(lambda values: values["job_state:done"])
    assert (first["steps_total"], first["examples_total"], first["loss"]) == (30, 30 * ROWS, status.loss)
    # A worker that the machine holds up for too long repeats its step.
    assert first["received_bytes_total"] == status.bytes_received >= 30 * THETA_BYTES
    assert first["sent_bytes_total"] == status.bytes_sent >= 29 * THETA_BYTES
    (times,) = status.workers
    seconds = [first[f"worker_seconds_total:{activity}"] for activity in ACTIVITIES]
    assert seconds == pytest.approx([times.computing_s, times.sending_s + times.receiving_s, times.waiting_s])
    assert 0 < sum(seconds) < time.monotonic() - began
    assert "snapshot_timestamp_seconds" not in first

    # The process of the first job has left by itself, which is no death.
    until(lambda: cluster.logs().count("worker w0 joined") == 2, "the worker's next process")
    kill(worker)
    until(lambda: not control.status().workers, "the end of the worker")
    cluster.worker(control, "w1", "--transport", "shm")
    control.train(job(data__shards=2, data__batch_size=0, train__steps=5, train__mode="async"))
    second = scraper.when(lambda values: values["job_state:done"] and values["steps_total"] != 30)
    assert (second["steps_total"], second["examples_total"]) == (35, 35 * ROWS)
    assert second["shared_bytes_total"] > first["shared_bytes_total"] == 0
    assert second["worker_deaths_total"] == cluster.logs().count(" died: ") >= 1
    assert second["worker_seconds_total:computing"] > first["worker_seconds_total:computing"]
    assert [name for name, value in counters(first).items() if second[name] < value] == []
    assert second.keys() == first.keys(), "no series comes or goes with a worker or a job"


def test_a_restarted_server_counts_only_its_own_steps(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", "--state", "state")
    (worker,) = cluster.workers(control, "w0")
    control.submit(job(train__steps=10**7, train__mode="async", server__durability="log"))
    control.when(lambda status: status.version > 20)
    # A client gets only what is on disk.
    until(lambda: control.theta() and control.pulled > 20, "the log")
    kill(worker)
    kill(control.process)
    control = cluster.server("127.0.0.1:0", "--state", "state", *METRICS)
    values = Scraper(cluster, control).values()
    assert control.status().version > 20
    assert (values["job_state:train"], values["steps_total"], values["examples_total"]) == (1, 0, 0)


@pytest.mark.long
def test_a_full_disk_and_a_frozen_worker_are_visible(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", "--state", "state", *METRICS)
    scraper, began = Scraper(cluster, control), time.time()
    (worker,) = cluster.workers(control, "w0")
    control.submit(job(train__steps=10**7, server__snapshot_every_s=0.1, server__lease_s=2))
    saved = scraper.when(lambda values: values["steps_total"] and values["workers:ready"] == 1)
    assert (saved["disk_failing"], saved["snapshot_interval_seconds"]) == (0, 0.1)
    assert began - 1 < saved["snapshot_timestamp_seconds"] < time.time() + 1

    resource_limit(control.process.pid, 100)
    scraper.when(lambda values: values["disk_failing"])
    freed_at = time.time()
    resource_limit(control.process.pid, -1)
    scraper.when(lambda values: not values["disk_failing"] and values["snapshot_timestamp_seconds"] > freed_at)

    signal_family(worker, signal.SIGSTOP)
    scraper.when(lambda values: (values["workers:ready"], values["workers:silent"]) == (0, 1))


def test_the_metrics_follow_from_the_status() -> None:
    workers = [pb.WorkerStatus(state=state) for state in (pb.WORKER_STATE_SLOW, pb.WORKER_STATE_SLOW)]
    status = pb.StatusResponse(waiting_jobs=3, workers=workers, snapshot_age_s=40, snapshot_every_s=30)
    samples = [sample for family in training_metrics(Totals(), status, 1000) for sample in family.samples]
    assert {(sample.name, *sample.labels.values()): sample.value for sample in samples if sample.value} == {
        ("paramserver_waiting_jobs",): 3,
        ("paramserver_workers", "slow"): 2,
        ("paramserver_snapshot_timestamp_seconds",): 960,
        ("paramserver_snapshot_interval_seconds",): 30,
    }
    page = (Path(__file__).parents[2] / "docs/operating.md").read_text(encoding="utf-8")
    assert {sample.name for sample in samples} <= set(re.findall(r"paramserver_\w+", page))


def test_the_metrics_have_no_names_and_no_loss_of_a_private_job(cluster: Cluster) -> None:
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", *METRICS)
    cluster.workers(control, "secret-worker")
    tables = job(data__batch_size=6, data__batch_of="step", train__steps=10) | {"privacy": {"noise": 1.5}}
    control.submit(tables, "secret-job")
    assert control.finish().state == "done"
    scraper = Scraper(cluster, control)
    values = scraper.values()
    assert values["steps_total"] == 10
    assert "loss" not in values
    assert not re.search("secret|data.npz|linear", scraper.text())


@pytest.mark.long
def test_a_follower_has_health_and_bytes(cluster: Cluster) -> None:
    data(cluster.folder)
    servers = Servers(cluster, 2, arguments=METRICS)
    servers.workers("w0", transport="stream")
    servers.coordinator.train(partitioned(job(train__steps=10), 2))
    scraper = Scraper(cluster, servers.controls[1])
    values = scraper.values()
    assert min(values["received_bytes_total"], values["sent_bytes_total"]) >= 10 * 8
    assert "steps_total" not in values
    assert request(scraper.address, "/health") == (200, "up\n")


def test_strangers_cannot_block_the_health_check(cluster: Cluster) -> None:
    address = Scraper(cluster, cluster.server("127.0.0.1:0", *METRICS)).address
    assert request(address, "/health?from=probe") == (200, "up\n")
    assert request(address, "/health", "HEAD") == (200, "")
    assert request(address, "/") == (404, "this port has /metrics and /health\n")
    assert request(address, "/health", "DELETE")[0] == 501
    with ExitStack() as stack:
        silent = [
            stack.enter_context(socket.create_connection(split_address(address), DEADLINE_S))
            for _ in range(MAX_CONNECTIONS + 1)
        ]
        assert request(address, "/health") == (200, "up\n")
        assert silent[0].recv(1) == b""
        with suppress(ConnectionError):
            silent[-1].sendall(b"\xff" * (MAX_REQUEST_BYTES + 1))
            assert silent[-1].recv(1) == b""


def test_the_health_check_fails_while_the_event_loop_hangs(cluster: Cluster) -> None:
    # The server runs this file in its event loop when a job names it. Opening the pipe waits for the test.
    os.mkfifo(gate := cluster.folder / "gate")
    (cluster.folder / "hang.py").write_text(f"open({str(gate)!r}).read()\n\n\nclass Hang: ...\n")
    control = cluster.server("127.0.0.1:0", "--base", str(cluster.folder), *METRICS)
    address = Scraper(cluster, control).address
    submission = pb.SubmitRequest(job_id="j", job_json=json.dumps(job(train__aggregate="hang.py:Hang")))
    submitted = control.stub.Submit.future(submission, timeout=DEADLINE_S)
    with gate.open("w"):
        gate.unlink()
        with pytest.raises(TimeoutError):
            request(address, "/health", timeout_s=0.5)
    submitted.exception()
    assert request(address, "/health") == (200, "up\n")


@pytest.mark.long
def test_an_unusable_address_is_an_error_that_leaves_no_state(cluster: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        used = f"127.0.0.1:{taken.getsockname()[1]}"
        for address, why in ((used, "the address is in use"), ("9464", "give a host and a port")):
            status, said = cluster.run("server", "--listen", "127.0.0.1:0", "--state", "state", "--metrics", address)
            assert status == 2
            assert f"error: --metrics {address}: {why}" in said
    assert not (cluster.folder / "state").exists()
