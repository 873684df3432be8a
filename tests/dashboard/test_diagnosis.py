"""The dashboard names the cause of a fault, and reports none for a healthy job."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest

from paramserver.client.connection.status import Status
from paramserver.dashboard.diagnosis import diagnose, loss_rise
from paramserver.dashboard.overview import Overview, with_error
from paramserver.v1 import paramserver_pb2 as pb
from tests.support.dashboard.scenes import seen, status, worker

NORMAL = "Training runs normally"
FULL = "snapshot in state: No space left on device"

RANKS = '{"program": {"has_ranks": true}}'
NO_RANKS = '{"program": {"has_ranks": false}}'
SITES = '{"data": {"sites": 4}}'

#: Workers that wait for another worker.
HELD_UP = [worker(name, 1, 0.1, 8.9) for name in "abc"]
BUSY = [worker(name) for name in "abc"]
LEFT_OUT: dict[str, Any] = {"state": pb.WORKER_STATE_SLOW, "shards": [], "pushes": 0, "rejected": 1}


def unheld(since_s: float) -> dict[str, Any]:
    return {"shards": [pb.ShardStatus(shard=3)], "waiting_for": [pb.Wait(shard=3, since_s=since_s)]}


def warned(topic: Any, text: str = "any wording will do") -> dict[str, Any]:
    return {"warnings": [pb.ResultWarning(topic=topic, text=text)]}


def died(ago_s: float, name: str = "d") -> list[pb.WorkerStatus]:
    return [pb.WorkerStatus(name=name, state=pb.WORKER_STATE_DIED, activity_s=ago_s)]


SCENES = {
    "equal workers": (status(*BUSY), NORMAL),
    "a slow worker": (status(*HELD_UP, worker("d", 9.9, 0.1, 0)), "Slow worker: d"),
    "a slow link": (status(*HELD_UP, worker("d", 1, 9, 0)), "Slow network link: d"),
    "one of two is slow": (status(HELD_UP[0], worker("d")), "Slow worker: d"),
    "most are slow": (status(HELD_UP[0], *(worker(name) for name in "xyz")), "Slow workers: x, y and 1 more"),
    "a slow worker is left out": (status(*BUSY, worker("d", 1, 0.005, 0, **LEFT_OUT)), "Slow worker: d"),
    "a slow link is left out": (status(*BUSY, worker("d", 0.09, 1, 0, **LEFT_OUT)), "Slow network link: d"),
    "nobody waits in async": (status(*BUSY, worker("d", pushes=10), mode="async"), "Slow worker: d"),
    "more shards are not slowness": (status(*HELD_UP, worker("d", pushes=900)), NORMAL),
    "a small machine with a small share": (status(*BUSY, worker("d", pushes=10)), NORMAL),
    "a millisecond is noise": (status(worker("a", 0.05, 0, 0.1), worker("d", 0.15, 0, 0)), NORMAL),
    "a new worker": (status(*BUSY, worker("d", 0, 0, 0, pushes=0)), NORMAL),
    "no workers": (status(state=pb.JOB_STATE_STATISTICS), "No workers: the job cannot train"),
    "all have died": (status(left=died(1)), "No workers: the job cannot train"),
    "a shard without a worker": (status(*BUSY, **unheld(5)), "No worker takes shard 3"),
    "a missing rank": (status(*BUSY, **unheld(5), job_json=RANKS), "Rank 3 has no worker"),
    "a program without ranks misses none": (status(*BUSY, **unheld(5), job_json=NO_RANKS), NORMAL),
    "done, but diverged": (status(state=pb.JOB_STATE_DONE, **warned(pb.TOPIC_DIVERGED)), "Training has diverged"),
    "a rank trains alone": (status(*BUSY, **warned(pb.TOPIC_TRAINED_ALONE)), "The result may be poor"),
    "an unknown topic": (status(*BUSY, **warned(99, "the run diverged: …")), "The result may be poor"),
    "a stopped job": (status(state=pb.JOB_STATE_STOPPED), "The job was stopped"),
    "a paused job": (status(state=pb.JOB_STATE_STOPPED, cause=pb.CAUSE_ABANDONED), "The job is paused"),
    "a shard that moves": (status(*BUSY, **unheld(0.1)), NORMAL),
    "a recent death": (status(*BUSY, left=died(5)), "Worker d has died"),
    "an old death": (status(*BUSY, left=died(500)), NORMAL),
    "the dead one is back": (status(*BUSY, left=died(5, "a")), NORMAL),
    "a silent worker": (status(*BUSY, worker("d", state=pb.WORKER_STATE_SILENT)), "No result from d"),
    "a worker hangs": (status(worker("d", work="step 7", computes_step=True, activity_s=30)), "No result from d"),
    "a long validation": (status(worker("d", work="the validation before step 7", activity_s=30)), NORMAL),
    "a failed worker": (status(*BUSY, worker("d", state=pb.WORKER_STATE_FAILED)), "Cannot run this job: d"),
    "a full disk": (status(*BUSY, disk_error=FULL), "The server's disk is full"),
    "a full disk after the end": (status(state=pb.JOB_STATE_DONE, disk_error=FULL), "The server's disk is full"),
    "a broken disk": (status(*BUSY, disk_error="Input/output error"), "The server cannot write to its disk"),
    "a follower is away": (
        status(*BUSY, partitions=[pb.PartitionStatus(address="b:1")]),
        "A part of the parameters is missing: b:1",
    ),
    "an infinite loss": (
        status(state=pb.JOB_STATE_FAILED, failure=pb.FAILURE_KIND_NOT_FINITE),
        "The loss has diverged, and the job has failed",
    ),
    "NaN before any update": (
        status(state=pb.JOB_STATE_FAILED, failure=pb.FAILURE_KIND_NOT_FINITE, version=0),
        "The job has failed",
    ),
    "an ended job blames nobody": (
        status(*HELD_UP, worker("d"), state=pb.JOB_STATE_DONE),
        "The job is done after 10 s",
    ),
    "no job needs no workers": (Status(pb.StatusResponse(state=pb.JOB_STATE_IDLE)), "The server has no job"),
}


@pytest.mark.parametrize("scene", SCENES)
def test_the_headline_names_the_cause(scene: str) -> None:
    answer, headline = SCENES[scene]
    assert [each.headline for each in diagnose(seen(answer)) if "Idle" not in each.headline] == [headline]


def test_a_slow_worker_is_shown_with_its_numbers_and_a_remedy() -> None:
    found = diagnose(seen(SCENES["a slow worker"][0]))[0]
    assert found.evidence == (
        "d needs 99 ms to compute a gradient, the others 10 ms. The others wait for 89% of their time."
    )
    assert "stop the worker" in found.remedy
    assert found.workers == ["d"]


@pytest.mark.parametrize(
    ("job", "advice"),
    [
        ("{}", {"take over", "wire.push", "submit"}),
        (SITES, {"wire.push", "submit"}),
        (RANKS, {"new job name"}),
        (NO_RANKS, {"take over", "new job name"}),
    ],
)
def test_the_advice_fits_the_kind_of_job(job: str, advice: set[str]) -> None:
    rising = pb.TimelineResponse(losses=[1.1**step for step in range(50)])
    view = seen(status(*HELD_UP, worker("d"), worker("e", 1, 8, 0), job_json=job), timeline=rising)
    remedies = " ".join(each.remedy for each in diagnose(view))
    phrases = "take over", "wire.push", "submit", "new job name"
    assert {phrase for phrase in phrases if phrase in remedies} == advice


def test_several_faults_are_all_named_and_the_worst_comes_first() -> None:
    rising = pb.TimelineResponse(losses=[1.1**step for step in range(50)])
    view = seen(status(*HELD_UP, worker("d"), worker("e", 1, 8, 0), disk_error=FULL), timeline=rising)
    assert [each.headline for each in diagnose(view)][:4] == [
        "The server's disk is full",
        "The loss is diverging",
        "Slow worker: d",
        "Slow network link: e",
    ]


def test_an_unreachable_server_hides_outdated_findings() -> None:
    (found,) = diagnose(with_error(seen(status(disk_error=FULL)), "nothing listens", 13.0))
    assert found.headline == "The server at server:50051 does not answer"
    assert found.evidence == "Nothing listens. This page shows its state of 12 s ago."
    assert diagnose(Overview(server="a:1"))[0].headline == "Connecting to the server at a:1"


@pytest.mark.parametrize(
    "losses",
    [
        [2 * 1.2**step for step in range(12)],
        [2 * 0.95**step for step in range(100)] + [0.01 * 1.3**step for step in range(40)],
        [2 * 0.95**step for step in range(100)] + [2.3] * 20,
        [-5.0] * 20 + [20.0] * 20 + [math.inf],
    ],
)
def test_a_rising_loss_is_reported_as_divergence(losses: list[float]) -> None:
    assert loss_rise(losses)


@pytest.mark.parametrize(
    "losses",
    [
        [],
        [1.0, 100.0],
        [math.nan] * 50,
        [0.0] * 50,
        [2 * 0.9**step for step in range(100)] + [0.001] * 30,
        [1.0] * 50 + [1000.0],
        [1.0] * 20 + [50.0] * 20 + [0.9] * 20,
        [-float(step) for step in range(50)],
    ],
)
def test_a_spike_or_a_tiny_rise_is_not_divergence(losses: list[float]) -> None:
    assert loss_rise(losses) is None


def test_the_noise_of_a_warm_start_is_not_divergence() -> None:
    noise = np.random.default_rng(0).lognormal(0, 0.25, (10, 300)).tolist()
    assert not any(loss_rise(losses[:count]) for losses in noise for count in range(300))
