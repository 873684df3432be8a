"""Programs outside `sync`: `updates`, `weighted`, empty pushes, the current θ, and the warnings.

Most tests drive several ranks from one thread, so the order of the pushes is fixed.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from paramserver.pull_push import connection
from paramserver.pull_push.connection import Connection
from paramserver.worker.exchange.exchange import Exchange
from tests.support.command_line import run_cli
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import ONE, in_thread


class Rank:
    """A worker whose steps a test takes one by one."""

    def __init__(self, server: Connection) -> None:
        self.server = server
        self._loop = server.steps()

    def begin(self) -> bool:
        """Wait for the next step, and return whether there is one."""
        return next(self._loop, None) is not None

    def push(self, gradient: Any = ONE, **arguments: Any) -> None:
        """Push, and wait until the server has decided."""
        self.server.push(gradient, **arguments)
        self.server._source.wait_until_confirmed()

    def step(self, gradient: Any = ONE, **arguments: Any) -> None:
        assert self.begin()
        self.push(gradient, **arguments)


@contextmanager
def ranks(address: str, name: str, count: int, **settings: Any) -> Iterator[list[Rank]]:
    settings = {"init": {"w": np.zeros(2)}, "workers": count, "mode": "async", "learning_rate": 1, **settings}
    if count > 1 and settings["mode"] != "sync":
        settings.setdefault("reduce", "sum")
    with ExitStack() as stack:
        yield [Rank(stack.enter_context(ps.connect(address, name, rank=rank, **settings))) for rank in range(count)]


def w_of(address: str, name: str) -> float:
    return float(ps.read(address, name)["w"][0])


def status_of(address: str, name: str) -> Any:
    with ps.Client(address) as client:
        return client.status(name)


def test_a_job_ends_after_exactly_its_updates_while_one_rank_hangs_and_one_has_left(
    address: str, caplog: pytest.LogCaptureFixture
) -> None:
    with ranks(address, "budget", 3, updates=10) as (fast, hanging, leaving):
        leaving.step()
        leaving.server.close()
        hanging.step()
        assert hanging.begin()
        for _ in range(8):
            fast.step()
        assert not fast.begin()
        hanging.server.pull()
        hanging.push()
        assert not hanging.begin()
        assert fast.server.reason == hanging.server.reason == "all 10 updates are complete"
    status = status_of(address, "budget")
    assert (w_of(address, "budget"), status.version, status.step, status.total_steps) == (10, 10, 4, 4)
    assert not caplog.text


def test_more_updates_extend_a_job_even_within_its_last_step(address: str) -> None:
    for updates, added in (5, 5), (6, 1), (13, 7):
        with ranks(address, "longer", 4, updates=updates) as (first, *_):
            for _ in range(added):
                first.step(loss=1.0)
            assert not first.begin()
        assert w_of(address, "longer") == updates
    with ps.Client(address) as client:
        points = [(point.step, point.version) for update in client.watch() for point in update.points]
    assert points == [(1, 4), (2, 8), (3, 12), (4, 13)]
    with pytest.raises(ps.RequestError, match="updates is 12, not 13"), ranks(address, "longer", 4, updates=12):
        pass


@pytest.mark.parametrize("servers", [1, pytest.param(2, marks=pytest.mark.ci)])
def test_a_weight_is_the_share_of_the_examples_times_the_updates_since_the_last_push(
    cluster: Cluster, servers: int
) -> None:
    address = Servers(cluster, servers).addresses
    gradient = ONE | {"t": (range(8), -np.ones((8, 1)))}
    with ranks(address, "weights", 2, weighted=True, reduce="mean", tables={"t": ps.Table(1)}) as both:
        # A rank that has not pushed yet counts as an average one.
        expected = 0.0
        for rank, weight in (0, 1 / 2), (1, 3 / 4 * 2), (0, 1 / 4 * 2), (0, 1 / 4), (0, 1 / 4), (1, 3 / 4 * 4):
            both[rank].step(gradient, samples=(10, 30)[rank])
            # A push is one of the two parts of a step.
            expected += weight / 2
            result = ps.read(address, "weights")
            assert [*result["w"], *result["t.rows"].ravel()] == pytest.approx([expected] * 10)
        both[0].server.stop()


def test_fast_ranks_wait_for_a_silent_one_unless_it_pushes_none(address: str) -> None:
    with ranks(address, "waits", 2, weighted=True, reduce="mean", staleness=1) as (fast, silent):
        for _ in range(4):
            fast.step()
        waiting = in_thread(fast.begin)
        until(lambda: any(each.waits for each in status_of(address, "waits").workers), "the wait")
        (wait,) = status_of(address, "waits").waiting_for
        assert "rank 1" in wait.reason
        assert not waiting.done()
        silent.step(None)
        assert waiting.result()
        # The only rank with data has all the influence.
        fast.push()
        assert w_of(address, "waits") == (4 / 2 + 1) / 2
        fast.server.stop()


@pytest.mark.parametrize("mode", ["async", "ssp"])
def test_a_rank_with_empty_pushes_does_not_change_the_steps_of_another(address: str, mode: str) -> None:
    settings = {"mode": mode, "optimizer": "adamw", "learning_rate": 0.1, "steps": 6, "reduce": "mean"}
    with ranks(address, f"alone-{mode}", 1, **settings) as (alone,):
        for step in range(6):
            alone.step({"w": np.full(2, step + 1.0)})
    with ranks(address, f"empty-{mode}", 2, **settings) as (busy, idle):
        for step in range(6):
            idle.step(None)
            busy.step({"w": np.full(2, step + 1.0)})
    assert w_of(address, f"empty-{mode}") == w_of(address, f"alone-{mode}")
    assert status_of(address, f"empty-{mode}").version == 2 * 6


def test_empty_pushes_do_not_count_as_updates_and_need_no_more_memory(address: str) -> None:
    with ranks(address, "none", 1, updates=3) as (only,):
        # A server that shares memory allows far fewer buffers.
        for step in range(300):
            only.step(None if step % 100 < 99 else ONE)
        assert not only.begin()
    assert w_of(address, "none") == 3


@pytest.mark.parametrize("servers", [1, pytest.param(2, marks=pytest.mark.ci)])
def test_pull_returns_the_current_theta_and_the_push_counts_as_fresh(cluster: Cluster, servers: int) -> None:
    address = Servers(cluster, servers).addresses
    with ranks(address, "current", 2) as (waiting, other):
        assert waiting.begin()
        for count in (5, 10):
            for _ in range(5):
                other.step()
            time.sleep(connection.FRESH_S)
            assert waiting.server.pull()["w"].tolist() == [count, count]
        waiting.push()
        # Its gradient may belong to the first pull.
        assert dict(status_of(address, "current").staleness) == {0: 10, 5: 1}


def test_a_tight_loop_does_not_ask_for_theta_twice(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "FRESH_S", 60.0)
    monkeypatch.delattr(Exchange, "refresh")
    with ranks(address, "tight", 1, steps=5) as (only,):
        for step in only.server.steps():
            assert only.server.pull()["w"][0] == step
            only.server.push(ONE)


@pytest.mark.ci
def test_a_pull_after_a_crash_keeps_its_step_if_the_log_has_the_earlier_ones(cluster: Cluster) -> None:
    servers, steps = Servers(cluster, 1, keep=True), []
    with ranks(servers.addresses, "crash", 1, updates=4, durability="log") as (only,):
        for step in only.server.steps():
            steps.append(step)
            if step == 2:
                servers.kill(0)
            assert only.server.pull()["w"][0] == step
            only.server.push(ONE)
    assert steps == [0, 1, 2, 3]


@pytest.mark.parametrize("leaves", [True, False])
def test_the_recent_loss_leaves_out_a_rank_that_has_left_or_hangs(
    address: str, leaves: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    name = f"target-{leaves}"
    with ranks(address, name, 2, target_loss=0.5) as (present, absent):
        absent.step(loss=100.0)
        if leaves:
            absent.server.close()
        while present.begin():
            present.push(loss=0.25)
        assert present.server.reason.startswith("the mean loss of the last 10 steps, 0.25, reached the target 0.5")
    assert w_of(address, name) == (20 if leaves else 40)
    run_cli("status", name, "--server", address)
    assert "recent loss 0.25" in capsys.readouterr().out
    run_cli("jobs", "--server", address)
    assert "0.25 (recent)" in capsys.readouterr().out


def test_a_rank_that_trains_alone_is_named_with_the_remedy(address: str, caplog: pytest.LogCaptureFixture) -> None:
    with ranks(address, "in-turns", 2, steps=30) as both:
        for _ in range(30):
            for rank in both:
                rank.step()
    assert not caplog.text
    with ranks(address, "one-by-one", 2, steps=30, staleness=30) as both:
        for rank in both:
            for _ in range(30):
                rank.step()
    # Each worker logs it once.
    assert caplog.text.count("rank 1 trains alone") == 2
    assert "lower staleness, or pass weighted=True and updates=60 instead of steps" in caplog.text


def test_a_rank_that_has_never_pushed_is_named_at_the_end(address: str, caplog: pytest.LogCaptureFixture) -> None:
    with ranks(address, "never", 2, updates=3) as (only, _):
        while only.begin():
            only.push()
    assert "rank 1 has never pushed" in caplog.text
    assert only.server.reason == "all 3 updates are complete, but some ranks took no part"
    assert "rank 1 has never pushed" in status_of(address, "never").warnings[0]


def test_creating_a_job_does_not_wait_for_its_other_ranks(address: str) -> None:
    with ranks(address, "created", 1, workers=2, updates=3, reduce="sum"):
        pass
    assert w_of(address, "created") == 0
    assert [wait.shard for wait in status_of(address, "created").waiting_for] == [1]


@pytest.mark.parametrize("mode", ["async", "ssp", "sync"])
@pytest.mark.parametrize("differs", ["nothing", "w", "t.rows"])
def test_rank_0_is_warned_if_the_job_took_another_init(
    address: str, caplog: pytest.LogCaptureFixture, mode: str, differs: str
) -> None:
    init: dict[str, Any] = {"w": np.zeros(2), "t.keys": [5], "t.rows": np.zeros((1, 2))}
    checkpoint = {name: values + 7 if name == differs else values for name, values in init.items()}
    settings: dict[str, Any] = {"workers": 2, "mode": mode, "backup_workers": int(mode == "sync")}
    settings |= {"name": f"init-{mode}-{differs}", "tables": {"t": ps.Table(2)}}
    with ps.connect(address, rank=1, init=init, **settings) as early:
        Rank(early).step()
        with ps.connect(address, rank=0, init=checkpoint, **settings) as late:
            Rank(late).step()
    assert caplog.text.count("rank 0: this rank's init is ignored") == (differs != "nothing")


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_a_job_that_ends_far_above_its_first_loss_says_that_it_diverged(
    address: str, caplog: pytest.LogCaptureFixture, mode: str
) -> None:
    with ranks(address, f"diverges-{mode}", 1, init={"w": 1.0}, mode=mode, steps=10, learning_rate=3) as (only,):
        for _ in only.server.steps():
            w = only.server.pull()["w"]
            only.server.push({"w": w}, loss=w * w)
    # Each push has one example, so the first loss is the highest of five.
    text = f"the run diverged: the loss has risen from {4**4} to {4**9} in 10 steps; scale the features"
    assert text in only.server.warnings[0]
    assert text in caplog.text


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"updates": 5, "mode": "sync"}, "updates = 5 needs mode = 'async', found 'sync'"),
        ({"weighted": True, "mode": "ssp"}, "weighted = true needs mode = 'async', found 'ssp'"),
        ({"updates": 5, "steps": 5}, "steps = 5 and updates = 5 are both set"),
        ({"updates": 0}, "updates"),
        ({"pushes": 5}, "'pushes': use updates"),
        ({"weighted": True, "steps": 5}, "give updates=10 instead"),
        ({"weighted": True, "max_delay": 2}, "cannot be combined with max_delay = 2"),
        ({"weighted": True, "staleness_scaling": True}, "cannot be combined with staleness_scaling"),
    ],
)
def test_settings_that_do_not_fit_are_refused_by_name(address: str, settings: dict[str, Any], text: str) -> None:
    with pytest.raises(ps.RequestError, match=text), ranks(address, "refused", 2, **settings):
        pass


def test_a_finished_program_shows_its_updates_and_no_fault(address: str, capsys: pytest.CaptureFixture[str]) -> None:
    with ranks(address, "calm", 2, updates=3) as (first, second):
        first.step()
        second.step()
        assert second.begin()
        first.step()
        second.server.push(ONE)
        assert not second.begin()
    with ps.Client(address) as client:
        until(lambda: not client.status().workers, "the ranks to leave")
    run_cli("status", "--server", address)
    _headline, reason, bar, _numbers = capsys.readouterr().out.splitlines()
    assert (reason, bar.split()[1:]) == ("all 3 updates are complete", ["3/3", "updates"])
    run_cli("jobs", "--server", address)
    assert "3/3 updates" in capsys.readouterr().out


def test_no_bottleneck_is_named_while_a_rank_is_absent(address: str) -> None:
    with ranks(address, "no-bottleneck", 2) as (present, absent), ps.Client(address) as client:
        for _ in range(3):
            present.step()
            absent.step()
        assert client.status().bottleneck
        absent.server.close()
        until(lambda: len(client.status().workers) == 1, "the rank to leave")
        assert not client.status().bottleneck
        present.server.stop()
