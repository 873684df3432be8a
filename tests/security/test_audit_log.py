"""Several users share a server. Its log, the status and the errors say who did what."""

from __future__ import annotations

import re
import signal

import pytest

from paramserver import Client, Job
from tests.support.processes.cluster import DEADLINE_S, Cluster, until
from tests.support.workloads.regression import data, job


def test_the_log_names_who_submitted_changed_and_stopped_a_job(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    data(cluster.folder)
    control = cluster.server()
    (worker,) = cluster.workers(control, "w0")
    endless = Job.from_dict(job(train__steps=10**6))
    with Client(control.address) as alice, Client(control.address) as bob:
        monkeypatch.setenv("LOGNAME", "alice")
        job_id = alice.submit(endless)
        assert alice.submit(endless, job_id=job_id) == job_id
        monkeypatch.setenv("LOGNAME", "bob")
        bob.follow(job_id)
        bob.set(backup_workers=1)
        bob.stop()
        status = alice.status()
    assert re.match("alice@.", status.submitted_by)
    assert re.match("stopped by bob@.", status.reason)
    until(lambda: cluster.logs().count("worker w0 joined") == 2, "the process for the next job")
    worker.send_signal(signal.SIGTERM)
    worker.wait(DEADLINE_S)
    until(lambda: " left: it was stopped" in cluster.logs(), "the end of the worker")
    assert len(re.findall(r"worker w0 joined from 127\.0\.0\.1:\d+ \(host .+, process \d+.*\)\n", cluster.logs())) == 2
    named = rf"job linear_regression \({job_id}\)"
    for line in (
        rf"{named} was submitted by alice@.+, 127\.0\.0\.1:\d+, key admin",
        rf"{named} has started",
        rf"{named} was set to backup_workers = 1 at version \d+ by bob@.+, 127\.0\.0\.1:\d+, key admin",
        rf"{named} was stopped by bob@.+, 127\.0\.0\.1:\d+, key admin",
        rf"INFO \S+ {named} is stopped: stopped by bob@.+",
    ):
        assert len(re.findall(f"{line}\n", cluster.logs())) == 1, line


def test_the_stop_reason_names_the_user_who_stopped_another_users_job(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    data(cluster.folder)
    control = cluster.server()
    with Client(control.address) as client:
        for user, reason in (("alice", "enough"), ("bob", r"enough \(bob@.+\)")):
            monkeypatch.setenv("LOGNAME", "alice")
            client.submit(Job.from_dict(job()))
            monkeypatch.setenv("LOGNAME", user)
            client.stop(reason="enough")
            assert re.fullmatch(reason, client.status().reason)


def test_the_owner_of_a_job_is_known_after_a_restart(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", "alice")
    data(cluster.folder)
    control = cluster.server("127.0.0.1:0", "--state", "state")
    with Client(control.address) as client:
        client.submit(Job.from_dict(job()))
    control.process.kill()
    control.process.wait(DEADLINE_S)
    with Client(cluster.server("127.0.0.1:0", "--state", "state").address) as client:
        assert client.status().submitted_by.startswith("alice@")


def test_a_job_that_fails_is_an_error_in_the_log(cluster: Cluster) -> None:
    control = cluster.server()
    cluster.workers(control, "w0")
    control.submit(job(data__source="missing.csv"))
    control.finish()
    until(lambda: re.search(r"ERROR .* job \S+ \S+ is failed: .*missing\.csv", cluster.logs()), "the line")
