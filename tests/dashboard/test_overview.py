"""The dashboard mentions restarts of the server and changes of the job."""

from __future__ import annotations

from paramserver.client.connection.status import Status
from paramserver.dashboard.overview import NEWS_DURATION_S, with_error
from tests.support.dashboard.scenes import seen, status


def test_a_restart_is_mentioned_for_a_while() -> None:
    view = seen(status(step=60, seconds=6), view=with_error(seen(status()), "away", 8.0))
    assert view.news == "The server is back after 8 s. The job has gone back from step 100 to its last snapshot."
    assert not view.error
    assert not view.speed
    assert seen(status(), view=view).news == view.news
    assert not seen(*[status()] * int(NEWS_DURATION_S), view=view).news


def test_a_change_of_the_job_is_mentioned() -> None:
    first = status(name="first")
    assert seen(first, status(job_id="k")).news == "A new job has started. The previous one was first."
    assert seen(first, Status()).news == "The server no longer has the job first."
    assert not seen(Status(), first).news
