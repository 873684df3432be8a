"""The HTML of the dashboard, and the numbers that it draws."""

from __future__ import annotations

import math
import re
from typing import Any

import pytest

from paramserver.dashboard import panels
from paramserver.dashboard.curve import curve
from paramserver.dashboard.diagnosis import diagnose
from paramserver.dashboard.overview import OpenedJob, with_job
from paramserver.dashboard.workers_panel import BusySpan, busy_spans, workers
from paramserver.v1 import paramserver_pb2 as pb
from tests.support.dashboard.scenes import seen, status, worker

HOSTILE = "\"'><script>alert(1)</script>"


def test_text_from_the_server_is_escaped() -> None:
    texts = dict.fromkeys(("job_id", "name", "submitted_by", "reason", "key"), HOSTILE)
    scores = pb.Validation(metrics=[pb.Metric(name=HOSTILE)])
    faults: dict[str, Any] = {"disk_error": HOSTILE, "fallbacks": [HOSTILE], "bottleneck": HOSTILE}
    answer = status(worker("a", 1, 0, 9), worker(HOSTILE), validation=scores, **faults, **texts)
    view = seen(answer, jobs=[pb.JobSummary(state=pb.JOB_STATE_FAILED, **texts)])
    findings = diagnose(view)
    banners = [panels.banner(findings[start:]) for start in range(2)]
    outputs = [panels.output(OpenedJob(view.jobs[0], output=HOSTILE.encode(), is_refused=no)) for no in (False, True)]
    for html in (*outputs, panels.heading(view), panels.jobs(view), workers(view, ()), *banners):
        assert "&lt;script&gt;" in html
        assert "<script" not in html
        assert "\"'" not in html


def test_a_hundred_workers_fit_and_the_slowest_has_a_row() -> None:
    view = seen(status(*(worker(f"w{number}", 50 if number == 77 else 9) for number in range(100))))
    html = workers(view, {"w77"})
    assert re.findall(r'class="name" title="(.*?)"', html) == ["w77", "w0", "w1", "w2", "96 others"]
    assert html.count("blamed") == 1


def test_the_bottleneck_is_named_only_while_the_job_runs() -> None:
    assert "The bottleneck is</b> computing" in workers(seen(status(worker("a"), bottleneck="computing")), ())
    assert "bottleneck" not in workers(seen(status(worker("a"), bottleneck="computing", state=pb.JOB_STATE_DONE)), ())


def test_the_shards_of_one_step_are_merged_and_the_current_step_is_drawn() -> None:
    spans = [pb.Span(start=0, end=1), pb.Span(shard=1, start=1, end=2), pb.Span(step=1, start=2, end=3, lost=True)]
    timeline = pb.TimelineResponse(workers=["a", "b"], spans=spans, unfinished=[pb.Span(worker=1, start=1, end=4)])
    assert busy_spans(timeline) == (
        {"a": [BusySpan(0, 0.5, False), BusySpan(0.5, 0.75, True)], "b": [BusySpan(0.25, 1, False)]},
        4,
    )


def test_all_jobs_are_listed_and_the_running_one_is_first() -> None:
    states = [pb.JOB_STATE_DONE] * 5 + [pb.JOB_STATE_TRAIN] + [pb.JOB_STATE_WAITING] * 5
    jobs = [pb.JobSummary(name=str(number), state=state) for number, state in enumerate(states)]
    html = panels.jobs(seen(status(), jobs=jobs))
    assert re.findall("<b>(.*?)</b>", html) == ["5", "6", "7", "8", "9", "10", "4", "3", "2", "1", "0"]
    assert "5 finished · 5 waiting" in html


def test_output_has_no_control_characters() -> None:
    job = seen(status(), jobs=[pb.JobSummary()]).jobs[0]
    printed = b"1%\r\x1b[1;31m99%\x1b[0m\r\n\xff\x07" + "\u202e".encode()
    assert "<pre>99%\n\ufffd\\x07\\u202e</pre>" in panels.output(OpenedJob(job, output=printed))


def test_a_worker_that_is_left_out_has_no_share_of_computing() -> None:
    assert "90%" in workers(seen(status(worker("a"))), ())
    assert "90%" not in workers(seen(status(worker("a", state=pb.WORKER_STATE_SLOW))), ())


@pytest.mark.parametrize(
    ("losses", "steps", "is_logarithmic"),
    [([2, 1], [0, 1], False), ([2, math.nan, 0.001, math.inf], [0, 2], True), ([2, -1e-3], [0, 1], False)],
)
def test_the_curve_has_finite_losses_on_a_suitable_axis(
    losses: list[float], steps: list[int], is_logarithmic: bool
) -> None:
    found = curve(pb.TimelineResponse(steps=range(len(losses)), losses=losses))
    assert (found.training["step"], found.is_logarithmic) == (steps, is_logarithmic)


def test_the_key_of_a_job_is_shown_whatever_user_its_client_claims() -> None:
    owner: dict[str, Any] = {"key": "mallory", "submitted_by": "alice@laptop"}
    earlier = pb.JobSummary(job_id="earlier", state=pb.JOB_STATE_DONE, **owner)
    view = seen(status(worker("a"), **owner), jobs=[earlier])
    for page in (view, with_job(view, "earlier", OpenedJob(view.jobs[0]))):
        assert "key mallory (alice@laptop)" in panels.heading(page)
    assert "mallory" in panels.jobs(view)
