"""The server compares the states of two processes only if they have trained with the same number of shards."""

from __future__ import annotations

import pytest

from paramserver.server.script_engine.loops import Admit, Loops, Offer, OfferAnswer, Request
from paramserver.server.script_engine.processes import Process, Processes
from paramserver.server.script_engine.saved_state import RunIdentity, SavedState, StateChoice

RUN = RunIdentity(key="", series="train.py", job_id="job", attempt=1.0)
SAVED = SavedState(run=RUN, round=1, is_last=True, digest="main", shards=1)
LATE_OFFER = Offer("late", loop=0, round=1, is_last=True, digest="late")


def finish_with_one_shard(loops: Loops) -> None:
    loops.request("main", Request(RUN, shards=1))
    assert Admit("main", 0) in loops.decide()
    loops.close_round()
    loops.save(SAVED)


@pytest.fixture
def loops() -> Loops:
    processes = Processes(is_restored=False)
    processes.report("worker", [Process("main", is_main=True), Process("late")], "", planned=1, preference=0, now=0.0)
    return Loops(processes, lambda _run: StateChoice([]), is_alive=lambda name: name == "main", last_plan=0)


@pytest.mark.parametrize("is_answered", [False, True])
@pytest.mark.parametrize(("shards", "answer"), [(1, OfferAnswer(state=SAVED)), (4, OfferAnswer(is_behind=True))])
def test_a_returning_process_is_behind_if_its_shards_differ(
    loops: Loops, shards: int, answer: OfferAnswer, is_answered: bool
) -> None:
    finish_with_one_shard(loops)
    loops.request("late", Request(RUN, shards, round=1))
    if is_answered:
        loops.decide()
    assert loops.offer(LATE_OFFER) == answer
