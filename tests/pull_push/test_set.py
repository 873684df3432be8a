"""Changing the settings of a program: with `set` while it runs, and by connecting again."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import ONE, connect, count, total

pytestmark = pytest.mark.ci

SIZE, STEPS, CHANGED_AT, KILLED_AT = 3000, 12, 5, 8
RATE, MOMENTUM = 0.125, 0.5
GROUP_WITH_SCHEDULE = {
    "schedule": "cosine",
    "final_learning_rate": 0.1,
    "groups": [{"tensors": ["w"], "learning_rate": 1}],
}
TARGET = np.random.default_rng(0).normal(size=SIZE)


class Crash(Exception):
    """Ends a worker without stopping its job."""


def gradient(w: np.ndarray, step: int) -> np.ndarray:
    return w - TARGET * (1 + step % 3)


def numpy_loop(changed_at: int) -> np.ndarray:
    w, velocity = np.zeros(SIZE), np.zeros(SIZE)
    for step in range(STEPS):
        velocity = MOMENTUM * velocity + gradient(w, step)
        w = w - (RATE if step < changed_at else RATE / 2) * velocity
    return w


@pytest.mark.long
@pytest.mark.parametrize(
    ("servers", "killed", "settings"),
    [
        (1, 0, {}),
        (1, 0, {"mode": "async", "durability": "log"}),
        (2, 0, {}),
        (2, 1, {}),
        (2, 1, {"mode": "async", "durability": "log"}),
    ],
)
def test_a_halved_rate_survives_a_killed_server_and_a_restarted_worker(
    cluster: Cluster, servers: int, killed: int, settings: dict[str, Any]
) -> None:
    running = Servers(cluster, servers, keep=True)
    arguments = {"init": {"w": np.zeros(SIZE)}, "steps": STEPS, "learning_rate": RATE, "momentum": MOMENTUM, **settings}
    said = ""
    with pytest.raises(Crash), connect(running.addresses, "halved", **arguments) as server:  # noqa: PT012
        for step in server.steps():
            if step == CHANGED_AT and not said:
                options = "--server", running.addresses, "--learning-rate", str(RATE / 2)
                _, said = cluster.run("cli", "set", "halved", *options)
            if step == KILLED_AT:
                running.kill(killed)
                raise Crash
            server.push({"w": gradient(server.pull()["w"], step)})
    assert said.startswith(f"after version {CHANGED_AT}: "), said

    with pytest.raises(ps.RequestError, match=f"learning_rate is {RATE / 2}, not {RATE}"):
        connect(running.addresses, "halved", **arguments | {"learning_rate": RATE / 2})
    with connect(running.addresses, "halved", **arguments) as server:
        for step in server.steps():
            server.push({"w": gradient(server.pull()["w"], step)})
        w = server.pull()["w"]
    np.testing.assert_array_equal(w, numpy_loop(CHANGED_AT))
    assert not np.allclose(w, numpy_loop(CHANGED_AT + 1))


def test_a_new_rate_or_a_key_of_another_mode_repeats_no_step_and_stays_when_the_job_is_extended(address: str) -> None:
    steps = []
    with connect(address, "plateau") as server, ps.Client(address) as client:
        for step in server.steps():
            steps.append(step)
            if step == 2:
                changed = client.set("plateau", learning_rate=np.float32(0.5), staleness=1)
            server.push(ONE)
    assert (steps, changed.version, changed.job.optimizer.learning_rate) == ([0, 1, 2, 3, 4], 2, 0.5)
    assert count(address, "plateau", steps=7) == ([5, 6], 2 + 5 * 0.5)


@pytest.mark.parametrize("servers", [1, pytest.param(2, marks=pytest.mark.long)])
def test_a_new_limit_removes_the_oldest_rows_also_after_a_crash(cluster: Cluster, servers: int) -> None:
    running = Servers(cluster, servers, keep=True)
    is_killed = False
    with connect(running.addresses, "ages", tables={"t": ps.Table(1)}, steps=10) as server:
        for step in server.steps():
            if step == 4 and not is_killed:
                with ps.Client(running.addresses) as client:
                    client.set("ages", table_max_age=2)
            if step == 6 and not is_killed:
                is_killed = True
                running.kill(servers - 1)
            server.push(ONE | {"t": ([step], -np.ones((1, 1)))})
    # Step s makes version s + 1. At version 10, the rows of versions 8 to 10 are young enough.
    assert ps.read(running.addresses, "ages")["t.keys"].tolist() == [7, 8, 9]


@pytest.mark.parametrize(
    ("job", "changes", "told"),
    [
        ({}, {"momentum": 0.5}, "'momentum' cannot change while a job runs"),
        ({}, {"learning_rate": 0.5, "mode": "async"}, "'mode' cannot change .* Start a new job .* from this θ"),
        ({}, {"learning_rat": 0.5}, "did you mean 'learning_rate'"),
        ({}, {"learning_rate": 0.0}, "'optimizer.learning_rate' is 0.0"),
        ({}, {"learning_rate": [1]}, "must be a number"),
        ({}, {"learning_rate": 0.5, "table_max_rows": 5}, "table_max_rows limits embedding tables, but this job has"),
        (GROUP_WITH_SCHEDULE, {"learning_rate": 0.5}, "would also change the schedule of groups"),
        ({"optimizer": "ftrl"}, {"learning_rate": 0.5}, "the state of ftrl assumes a constant rate"),
    ],
)
def test_a_change_that_would_not_do_what_it_says_is_refused(
    address: str, request: pytest.FixtureRequest, job: dict[str, Any], changes: dict[str, Any], told: str
) -> None:
    name = f"refused-{request.node.callspec.indices['told']}"
    with connect(address, name, **job), ps.Client(address) as client:
        with pytest.raises(ps.RequestError, match=told):
            client.set(name, **changes)
        assert client.set(name).job.optimizer.learning_rate == 1


def test_a_worker_with_other_settings_of_operation_joins_a_busy_job_and_is_told(
    address: str, caplog: pytest.LogCaptureFixture
) -> None:
    with connect(address, "busy", workers=2), connect(address, "busy", workers=2, rank=1, snapshot_every_s=7):
        assert "job busy keeps snapshot_every_s = None" in caplog.text


def test_a_program_that_ran_out_of_time_continues_with_more(address: str) -> None:
    with connect(address, "late", max_seconds=0.001), ps.Client(address) as client:
        until(lambda: client.status("late").state == "done", "the time limit")
    with pytest.raises(ps.RequestError, match="increase max_seconds"):
        connect(address, "late", max_seconds=0.001)
    count(address, "late", max_seconds=1000)
    assert total(address, "late") == 5


def test_a_program_with_snapshots_keeps_them(cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    running = Servers(cluster, 1, keep=True)
    count(running.addresses, "kept")
    count(running.addresses, "kept", steps=7, durability="none")
    assert "job kept keeps durability = snapshot: without durability" in caplog.text
    running.kill(0)
    assert total(running.addresses, "kept") == 7


def test_a_rate_that_is_set_before_the_first_update_survives_another_job(address: str) -> None:
    with ps.Client(address) as client:
        with pytest.raises(Crash), connect(address, "early") as server:  # noqa: PT012
            next(server.steps())
            client.set("early", learning_rate=0.5)
            raise Crash
        client.stop()
        count(address, "between")
        client.resume("early")
    assert count(address, "early") == ([0, 1, 2, 3, 4], 2.5)


@pytest.mark.parametrize("servers", [1, 2])
def test_with_repeat_false_each_key_repeats_no_step_or_is_refused(cluster: Cluster, servers: int) -> None:
    address = Servers(cluster, servers).addresses
    changes = [{"staleness": 1}, {"table_max_rows": 100}, {"table_max_age": 100}, {"learning_rate": 2}]
    settings = {"init": {"w": np.zeros(5)}, "tables": {"t": ps.Table(1)}, "mode": "ssp", "steps": 4, "repeat": False}
    with ps.Client(address) as client, connect(address, "job", **settings) as server:
        for batch, step in enumerate(server.steps()):
            assert step == batch
            server.pull()
            client.set("job", **changes[batch])
            with pytest.raises(ps.RequestError, match=r"max_delay cannot be set.* repeat=False"):
                client.set("job", max_delay=1)
            server.push({"w": -np.eye(5)[batch]})
        assert server.pull()["w"].tolist() == [1, 1, 1, 2, 0]


def test_repeat_false_and_backup_workers_are_refused_in_either_order(cluster: Cluster) -> None:
    address = Servers(cluster, 1).addresses
    with ps.Client(address) as client:
        with connect(address, "job", workers=2, repeat=False), pytest.raises(ps.RequestError, match="repeat=False"):
            client.set("job", backup_workers=1)
        until(lambda: not client.status().workers, "the worker to leave")
        client.set("job", backup_workers=1)
        with pytest.raises(ps.RequestError, match="paramserver set --backup-workers 0"):
            connect(address, "job", workers=2, repeat=False)
        client.set("job", backup_workers=0)
        connect(address, "job", workers=2, repeat=False).close()


def test_backup_workers_that_are_added_later_do_not_look_like_a_crash(address: str) -> None:
    arguments = {"init": {"w": np.zeros(2)}, "tables": {"t": ps.Table(1)}, "workers": 2, "steps": 3}
    with ps.connect(address, "late-backup", rank=0, **arguments) as slow:
        steps = slow.steps()
        next(steps)
        slow.pull()
        with ps.Client(address) as client:
            client.set("late-backup", backup_workers=1)
        with ps.connect(address, "late-backup", rank=1, **arguments) as fast:
            for _ in fast.steps():
                fast.push({"w": np.ones(2)})
        slow.pull(rows={"t": [1]})
        slow.pull(rows={"t": [1]})
        assert not slow.is_withdrawn
