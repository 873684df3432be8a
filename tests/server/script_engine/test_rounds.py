"""The rules of a script's rounds that the simulation reaches rarely or cannot judge."""

from __future__ import annotations

from paramserver.server.script_engine.planning import Traits
from paramserver.server.script_engine.rounds import CATCH_UP_WINDOW_ROUNDS, Close, RoundScheduler
from paramserver.v1 import paramserver_pb2 as pb


class Run:
    """Two processes, of which only those in `ready` have loaded the state."""

    def __init__(self, ready: str, spare_bytes: int = 1000) -> None:
        self.rounds, self.now = RoundScheduler(2, 0, last_plan=0), 0.0
        self.spare_bytes = spare_bytes
        for name in "ab":
            self.rounds.join(name, Traits(name), 0, self.now)
        for name in ready:
            self.rounds.on_progress(name, pb.Progress(), self.now)
        self.closes()

    def closes(self) -> bool:
        self.now += 1
        return any(isinstance(each, Close) for each in self.rounds.decide([*"ab"], (), [*"ab"], "a", False, self.now))

    def report(self, name: str, plan: int = 0, size: int = 10, has_sum: bool = True) -> bool:
        rounds = self.rounds
        progress = pb.Progress(round=rounds.round, plan=plan or rounds.plan.number, vector_bytes=size, has_sum=has_sum)
        progress.spare_bytes = self.spare_bytes
        progress.parts.extend(pb.Part() for _ in rounds.allocation[name])
        rounds.on_progress(name, progress, self.now)
        return self.closes()


def test_a_sum_of_an_earlier_plan_does_not_count() -> None:
    run = Run("ab")
    run.rounds.lose("a", "b")
    assert [run.closes(), run.report("a"), run.report("b", plan=1), run.report("b")] == [False, False, False, True]


def test_vectors_of_different_lengths_do_not_block_the_round() -> None:
    run = Run("ab")
    assert [run.report("a", has_sum=False), run.report("b", size=0)] == [False, True]


def test_the_others_wait_when_their_memory_for_sums_is_full() -> None:
    run = Run("a", spare_bytes=25)
    assert [run.report("a") for _ in range(4)] == [True, True, True, False]
    run.rounds.on_progress("b", pb.Progress(round=1, spare_bytes=1000), run.now)
    assert run.closes()


def test_the_others_wait_for_a_process_that_comes_no_closer() -> None:
    run = Run("a")
    assert all(run.report("a") for _ in range(5))
    for round in range(CATCH_UP_WINDOW_ROUNDS + 1):
        assert "b" not in run.rounds.allocation
        run.rounds.on_progress("b", pb.Progress(round=round, spare_bytes=1000), run.now)
        run.report("a")
    assert "b" in run.rounds.allocation
