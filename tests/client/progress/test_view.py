"""What follows from successive statuses, and that all displays agree on it."""

from __future__ import annotations

import io
import re
from functools import reduce

import pytest
from rich.console import Console

from paramserver.cli.status_json import summary
from paramserver.client.connection.status import Status
from paramserver.client.progress.live import render
from paramserver.client.progress.terminal import phrases
from paramserver.client.progress.view import MAX_MARKS, View
from paramserver.dashboard import panels
from paramserver.dashboard.diagnosis import diagnose
from paramserver.dashboard.workers_panel import workers
from paramserver.v1 import paramserver_pb2 as pb
from tests.support.dashboard import scenes
from tests.support.dashboard.scenes import status, worker


def seen(*statuses: Status) -> View:
    return reduce(View.after, statuses, View())


def test_a_worker_that_has_been_fast_for_hours_is_soon_seen_as_slow() -> None:
    answers = [status(worker("a", 10_000 + second, pushes=10**6 + second)) for second in range(MAX_MARKS)]
    assert seen(status(worker("a")), *answers).rows[0].compute_s == pytest.approx(1.0)


def test_an_idle_worker_keeps_its_last_pace() -> None:
    view = seen(status(worker("a")), *[status(worker("a", 11, pushes=101))] * 3 * MAX_MARKS)
    assert view.rows[0].compute_s == pytest.approx(2.0)


def test_a_worker_that_rejoins_counts_from_zero() -> None:
    assert seen(status(worker("a")), status(worker("a", 1, pushes=2))).rows[0].compute_s == pytest.approx(0.5)


def test_the_slowest_come_first_and_similar_workers_keep_their_places() -> None:
    workers = worker("w10", 9.5), worker("w9", 9), worker("fast", 1), worker("slow", 30), worker("w2", 9.2)
    assert [each.worker.name for each in seen(status(*workers)).rows] == ["slow", "w2", "w9", "w10", "fast"]


def test_the_speed_is_known_even_if_a_step_takes_longer_than_the_window() -> None:
    answers = [status(step=second // 20, seconds=second) for second in range(1, 201)]
    assert seen(*answers).speed == pytest.approx(1 / 20, rel=0.1)


@pytest.mark.parametrize("per_second", [1, 20])
def test_the_speed_is_that_of_the_last_seconds_however_often_the_status_comes(per_second: int) -> None:
    times = [number / per_second for number in range(60 * per_second)]
    # 1000 steps a second until second 50, then 300.
    steps = [round(1000 * min(second, 50) + 300 * max(0, second - 50)) for second in times]
    view = seen(*(status(seconds=second, step=step) for second, step in zip(times, steps, strict=True)))
    assert view.speed == pytest.approx(300)
    assert 240 < view.after(status(seconds=times[-1] + 1, step=steps[-1])).speed < 260
    assert view.after(status(job_id="next", seconds=70, step=10**6)).speed == 0


def test_the_speed_is_never_negative_when_a_server_continues_from_its_snapshot() -> None:
    view = seen(*(status(seconds=seconds, step=step) for seconds, step in ((8, 800), (9, 900), (11, 850))))
    assert view.speed == 0
    assert view.after(status(seconds=12, step=950)).speed == pytest.approx(100)


@pytest.mark.parametrize(("limit_s", "share", "left_s"), [(0, 0.1, 90), (200, 0.1, 90), (25, 0.4, 15)])
def test_a_job_ends_with_its_last_step_or_its_time_limit(limit_s: int, share: float, left_s: float) -> None:
    job = f'{{"stop": {{"max_seconds": {limit_s}}}}}'
    view = seen(status(seconds=0, step=0), status(job_json=job))
    assert (view.share_done, view.left_s) == pytest.approx((share, left_s))


def test_a_worker_that_took_over_the_shards_of_a_slow_one_is_not_the_bottleneck() -> None:
    slow = worker("c", state=pb.WORKER_STATE_SLOW, shards=[])
    uneven = status(worker("a", shards=[0, 2]), worker("b"), slow, clock=[5] * 3, bottleneck="worker a")
    assert View(uneven).bottleneck == "computing without c, which leaves 3 shards on 2 workers"
    assert summary(uneven)["bottleneck"] == View(uneven).bottleneck
    assert View(status(worker("a"), slow, bottleneck="transfer")).bottleneck == "transfer"


@pytest.mark.parametrize(("state", "is_named"), [(pb.JOB_STATE_TRAIN, True), (pb.JOB_STATE_DONE, False)])
def test_the_terminal_names_the_bottleneck_only_while_the_job_runs(state: pb.JobState, is_named: bool) -> None:
    out = io.StringIO()
    Console(file=out).print(render(View(status(worker("a"), bottleneck="transfer", state=state))))
    assert ("bottleneck: transfer" in out.getvalue()) == is_named


def test_the_terminal_the_plain_lines_and_the_dashboard_show_the_same_numbers() -> None:
    def after(second: int) -> Status:
        """Both workers computed all the time for an hour. Since then, `a` waits for 60 % of its time."""
        a = worker("a", 3600 + 0.4 * second, 0, 0.6 * second, pushes=9000 + 25 * second)
        b = worker("b", 3600 + second, 0, 0, pushes=9000 + 25 * second)
        numbers = {"seconds": 3600 + second, "step": 9000 + 25 * second, "total_steps": 10_000, "loss": 0.125}
        return status(a, b, bottleneck="worker b", **numbers)

    statuses = [*map(after, range(11))]
    view, page, out = seen(*statuses), scenes.seen(*statuses), io.StringIO()
    Console(file=out, width=200).print(render(view, is_verbose=True))
    terminal, html = out.getvalue(), workers(page, ())
    for text in (terminal, " · ".join(phrases(view))):
        assert "9250/10000" in text
        assert "loss 0.125 · 25 steps/s · 30 s left" in text
    assert re.findall("<dd>([^<]*)", panels.heading(page))[:4] == ["9,250", "25", "0.125", "30 s"]
    assert re.findall(r"^(\w) .* (\S+) %", terminal, re.MULTILINE) == [("b", "100/0/0/0"), ("a", "40/0/0/60")]
    assert re.findall(r'title="(\w)"|width:(\d+)', html) == [("b", ""), ("", "100"), ("a", ""), ("", "40"), ("", "60")]
    assert "The others wait for 60% of their time" in diagnose(page)[0].evidence
    assert "bottleneck: worker b" in terminal
    assert "The bottleneck is</b> worker b" in html


def test_every_display_of_a_job_with_updates_counts_updates() -> None:
    job = {"job_json": '{"train": {"updates": 900}}', "total_steps": 300}
    statuses = status(seconds=0, step=0, version=0, **job), status(seconds=10, step=100, version=300, **job)
    assert phrases(seen(*statuses)) == ["update 300/900", "30 updates/s", "20 s left"]
    assert "<dt>update</dt><dd>300<small> / 900" in panels.heading(scenes.seen(*statuses))


def test_a_wait_counts_before_it_has_ended() -> None:
    blocked = worker("a", 1, 0, 0, activity=pb.WORKER_ACTIVITY_WAITS, activity_s=9)
    assert View(status(blocked)).rows[0].waiting_share == pytest.approx(0.9)
