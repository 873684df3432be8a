"""Validation data that has a part for each shard."""

from __future__ import annotations

import pytest

from paramserver.server.engine import events as ev
from paramserver.server.engine.events import Code, Kind
from paramserver.v1.paramserver_pb2 import ScoreSums
from tests.support.server.validated_training import Training, make_job


class DividedTraining(Training):
    """The two parts have `rows` rows."""

    rows = (1, 3)

    def feed(self, event: ev.Event) -> list[ev.Effect]:
        if isinstance(event, ev.Initialised):
            event = event._replace(divides_validation=True)
        return super().feed(event)

    def scored(self, worker: str, loss: float) -> ev.Scored:
        scored = super().scored(worker, 0.0)
        rows = self.rows[scored.shard]
        return scored._replace(validation=ScoreSums(weight=rows, denominator=rows, loss=rows * loss))


def waiting_for_the_second_part() -> DividedTraining:
    """Return a job with a backup worker, in which no worker is left that can read shard 1."""
    job = make_job(2)
    train = job.train.model_copy(update={"backup_workers": 1})
    training = DividedTraining(job.model_copy(update={"train": train}), 2.0, 6.0)
    for shard, name in enumerate("ab"):
        training.feed(ev.Joined(name, frozenset({shard})))
        training.feed(ev.Pulled(name))
    training.act(training.until(Kind.VALIDATION))
    training.feed(ev.Left("b", "killed"))
    return training


def test_backup_workers_do_not_leave_out_a_part() -> None:
    training = waiting_for_the_second_part()
    assert training.validated() == []
    training.join("c")
    (validated,) = [effect for effect in training.act("c") if isinstance(effect, ev.Validated)]
    assert validated.scored.loss == (2 + 3 * 6) / 4


def test_the_job_fails_if_no_worker_comes_for_a_part() -> None:
    training = waiting_for_the_second_part()
    training.now += 4000
    training.feed(ev.Heartbeat("a"))
    training.feed(ev.Tick())
    assert "shard 1 waited" in training.engine.reason


@pytest.mark.parametrize("kind", [Training, DividedTraining])
def test_a_worker_that_disagrees_on_the_division_is_refused(kind: type[Training]) -> None:
    training = kind(make_job())
    training.join("a")
    scored = training.scored(training.until(Kind.VALIDATION), 1.0)
    (refusal,) = training.feed(scored._replace(validation=ScoreSums() if kind is Training else None))
    assert isinstance(refusal, ev.Refuse)
    assert refusal.code is Code.INVALID


@pytest.mark.parametrize(("rows", "phase"), [((0, 3), "done"), ((0, 0), "failed")])
def test_some_parts_may_be_empty_but_not_all(rows: tuple[int, int], phase: str) -> None:
    training = DividedTraining(make_job(1), 1.0, 1.0)
    training.rows = rows
    training.join("a")
    for _ in rows:
        training.act(training.until(Kind.VALIDATION))
    if not training.engine.ended:
        training.finish()
    assert training.engine.phase == phase
