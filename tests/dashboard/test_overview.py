"""What the dashboard derives from successive status replies."""

from __future__ import annotations

import pytest

from paramserver.client.connection.status import Status
from paramserver.dashboard.view import NEWS_S, WINDOW, with_error
from tests.dashboard.scenes import seen, status, worker


def test_a_worker_that_has_been_fast_for_hours_is_soon_seen_as_slow() -> None:
    answers = [status(worker("a", 10_000 + second, pushes=10**6 + second)) for second in range(WINDOW + 1)]
    assert seen(status(worker("a")), *answers).paces[0].computing_s == pytest.approx(1.0)


def test_an_idle_worker_keeps_its_last_pace() -> None:
    view = seen(status(worker("a")), *[status(worker("a", 11, pushes=101))] * 3 * WINDOW)
    assert view.paces[0].computing_s == pytest.approx(2.0)


def test_a_worker_that_rejoins_counts_from_zero() -> None:
    assert seen(status(worker("a")), status(worker("a", 1, pushes=2))).paces[0].computing_s == pytest.approx(0.5)


def test_the_slowest_come_first_and_similar_workers_keep_their_places() -> None:
    workers = worker("w10", 9.5), worker("w9", 9), worker("fast", 1), worker("slow", 30), worker("w2", 9.2)
    assert [each.worker.name for each in seen(status(*workers)).paces] == ["slow", "w2", "w9", "w10", "fast"]


def test_the_speed_is_known_even_if_a_step_takes_longer_than_the_window() -> None:
    answers = [status(clock=[second // 20], seconds=second) for second in range(1, 201)]
    assert seen(*answers).steps_per_s == pytest.approx(1 / 20, rel=0.1)


def test_a_restart_is_mentioned_for_a_while() -> None:
    view = seen(status(clock=[60], seconds=6), view=with_error(seen(status()), "away", 8.0))
    assert view.news == "The server is back after 8 s. The job has gone back from step 100 to its last snapshot."
    assert not view.error
    assert not view.steps_per_s
    assert seen(status(), view=view).news == view.news
    assert not seen(*[status()] * int(NEWS_S), view=view).news


def test_a_change_of_the_job_is_mentioned() -> None:
    first = status(name="first")
    assert seen(first, status(job_id="k")).news == "A new job has started. The previous one was first."
    assert seen(first, Status()).news == "The server no longer has the job first."
    assert not seen(Status(), first).news
