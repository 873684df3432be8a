"""Creating, joining and extending a job, and what a user is told if that is impossible."""

from __future__ import annotations

from contextlib import closing
from itertools import islice
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.pull_push.calls import Calls
from paramserver.wire.job.program import program_job
from paramserver.wire.security.keys import FILE_VARIABLE, KEY_VARIABLE
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import ONE, connect, count, in_thread, total

IMPATIENT_SERVER = """
import runpy
from paramserver.server.jobs.programs import program_workers
program_workers.PAUSE_TIMEOUT_S = 0.5
runpy.run_module("paramserver.server", run_name="__main__")
"""


def interrupt(address: str, name: str, **changes: Any) -> None:
    """Take two steps, and end with an exception."""
    with pytest.raises(KeyboardInterrupt), connect(address, name, **changes) as server:  # noqa: PT012
        for _ in islice(server.steps(), 2):
            server.push(ONE)
        raise KeyboardInterrupt


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"lr": 0.1}, "'lr': use learning_rate"),
        ({"momentun": 0.1}, "did you mean 'momentum'"),
        ({"local_steps": 2}, "local_steps needs a model"),
        ({"batch_size": 8}, "batch_size needs a model"),
        ({"privacy": {"noise": 1}}, "privacy needs a model"),
        ({"epochs": 3}, "epochs needs the size of the data"),
        ({"lease_s": 3}, "lease_s does not apply"),
        ({"durability": "log"}, "needs mode 'async' or 'ssp'"),
        ({"schedule": "cosine", "steps": None}, "needs the number of steps"),
        ({"steps": 0}, "steps"),
        ({"rank": 1}, "rank is 1"),
        ({"rank": "0"}, "rank is '0'"),
        ({"workers": None}, "workers is None"),
        ({"init": {}}, "init has no values"),
        ({"init": np.zeros(2)}, "must be a dict"),
        ({"init": {"w": np.zeros(2), "b": np.zeros(2, "f")}}, "'w' is float64 and 'b' is float32"),
        ({"init": {"w": [np.nan]}}, "holds nan"),
        ({"tables": {"t": 8}}, r"must be ps.Table\(dim\)"),
        ({"tables": {"w": ps.Table(8)}}, "both named 'w'"),
    ],
)
def test_a_wrong_argument_is_refused_without_a_server(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ps.RequestError, match=message):
        connect("127.0.0.1:1", "wrong", **changes)


def test_workers_that_start_together_make_one_job(address: str) -> None:
    workers = [in_thread(count, address, "together", workers=6, rank=rank) for rank in range(6)]
    assert [each.result()[1] for each in workers] == [5] * 6


def test_a_different_setting_is_named(address: str) -> None:
    with connect(address, "differs", workers=2):
        for changes, message in [
            ({"learning_rate": 0.5}, "learning_rate is 0.5, not 1.0"),
            ({"workers": 3}, "workers is 3, not 2"),
            ({"steps": 9}, "steps is 9, not 5"),
            ({"rank": None}, "rank is None, not a number"),
            ({"init": {"w": np.zeros(3)}}, r"'w' in init is \(3,\), not \(2,\)"),
            ({"init": None, "mode": "async"}, "mode is 'async', not 'sync'"),
        ]:
            with pytest.raises(ps.RequestError, match=message):
                connect(address, "differs", **{"workers": 2, "rank": 1} | changes)


@pytest.mark.parametrize("is_current", [True, False])
def test_a_finished_name_gives_no_old_result_and_more_steps_extend_it(address: str, is_current: bool) -> None:
    name = f"again-{is_current}"
    count(address, name, momentum=0.5, steps=2)
    if not is_current:
        count(address, "between")
    for momentum in (0.5, 0.9):
        with pytest.raises(ps.RequestError, match=r"has already ended.*choose another name"):
            connect(address, name, momentum=momentum, steps=2)
    assert count(address, name, momentum=0.5, steps=2, finished_ok=True) == ([], 1 + 1.5)
    assert count(address, name, momentum=0.5, steps=3) == ([2], 1 + 1.5 + 1.75)


def test_an_interrupted_job_continues_and_says_so(address: str, caplog: pytest.LogCaptureFixture) -> None:
    interrupt(address, "interrupted")
    assert count(address, "interrupted", init={"w": np.full(2, 99.0)}) == ([2, 3, 4], 5)
    assert "continuing at step 2. To start a new run instead, choose another name" in caplog.text


def test_an_edited_init_is_not_ignored_in_silence(address: str, caplog: pytest.LogCaptureFixture) -> None:
    for value in (1.0, 1.0, 7.0):
        assert not caplog.text
        with pytest.raises(ps.ModelError), connect(address, "edited", init={"w": value}) as server:  # noqa: PT012
            for _ in server.steps():
                server.push({})
    assert "init is ignored" in caplog.text


def test_a_job_can_be_created_first_and_joined_by_name(address: str) -> None:
    with connect(address, "created", init={"w": np.full(2, 10.0)}):
        pass
    with ps.connect(address, "created", rank=0) as server:
        for _ in server.steps():
            server.push(ONE)
    assert total(address, "created") == 15


@pytest.mark.ci
def test_a_repeated_rank_is_refused_and_does_not_disturb_the_first(cluster: Cluster) -> None:
    address, steps = Servers(cluster, 2).addresses, []
    with connect(address, "twice") as server:
        for step in server.steps():
            steps.append(step)
            if len(steps) == 2:
                with pytest.raises(ps.RequestError, match="rank 0 is already taken by process"):
                    connect(address, "twice")
            server.push(ONE)
    assert steps == [0, 1, 2, 3, 4]


@pytest.mark.ci
def test_a_worker_may_start_before_the_first_server_has_made_the_key(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.delenv(KEY_VARIABLE)
    monkeypatch.setenv(FILE_VARIABLE, str(cluster.folder / "key"))
    address = f"127.0.0.1:{cluster.port()}"
    worker = in_thread(count, address, "early")
    until(lambda: "no server answers" in caplog.text, "the worker to wait")
    cluster.server(address)
    assert worker.result()[1] == 5


@pytest.mark.ci
def test_an_abandoned_job_makes_room_and_continues_later(cluster: Cluster) -> None:
    address = f"127.0.0.1:{cluster.port()}"
    cluster.popen("-c", IMPATIENT_SERVER, "--listen", address, "--state", "state")
    interrupt(address, "abandoned")
    assert count(address, "next")[1] == 5
    assert ") is paused: it had no worker" in cluster.logs()
    with ps.Client(address) as client:
        assert client.jobs()[0].cause == "abandoned"
    assert count(address, "abandoned", finished_ok=True) == ([2, 3, 4], 5)


def pause_announced_to_the_next_job(address: str) -> str:
    """Submit a job, and return what its workers would be told."""
    with closing(Calls(address, 40)) as calls:
        job_id, _ = calls.open("next", program_job({"w": (2,)}, {}, 1, True, {}), finished_ok=False)
        progress = calls.poll(job_id)
    assert progress is not None
    return progress.reason


@pytest.mark.ci
@pytest.mark.parametrize(
    ("options", "settings", "restarts", "seconds"),
    [
        (["--state", "state"], {}, False, 5),
        (["--state", "state"], {}, True, 60),
        (["--state", "state"], {"durability": "none"}, False, 60),
        ([], {}, False, 60),
    ],
)
def test_a_job_gives_way_soon_unless_it_would_be_lost_or_the_server_has_restarted(
    cluster: Cluster, options: list[str], settings: dict[str, str], restarts: bool, seconds: int
) -> None:
    control = cluster.server("127.0.0.1:0", *options)
    interrupt(control.address, "first", **settings)
    if restarts:
        control.process.terminate()
        control.process.wait()
        cluster.server(control.address, *options)
    assert f"paused after {seconds} s without a worker" in pause_announced_to_the_next_job(control.address)


@pytest.mark.ci
def test_every_rank_gets_each_result_of_a_series_beside_an_idle_worker(cluster: Cluster) -> None:
    control = cluster.server()
    cluster.workers(control, "idle")

    def series(rank: int) -> list[float]:
        return [count(control.address, f"run-{n}", workers=2, rank=rank, steps=n)[1] for n in range(1, 9)]

    other = in_thread(series, 1)
    assert series(0) == other.result() == list(range(1, 9))
