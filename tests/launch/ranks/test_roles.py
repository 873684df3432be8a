"""Which ranks run workers and servers."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from paramserver.launch.ranks.roles import Member, WorkerPlan, plan_followers, plan_workers
from paramserver.launch.ranks.roster import RANK_TIMEOUT_S, Roster, ServerLost


def on(machines: str, capacity: int = 16) -> list[Member]:
    """Return a rank for each letter, which names its machine."""
    return [Member(rank=rank, machine=machine, capacity=capacity) for rank, machine in enumerate(machines)]


@pytest.mark.parametrize(
    ("machines", "shards", "processes"),
    [
        ("aaabb", 64, {2: 3, 4: 2}),
        ("ababa", None, {4: 3, 3: 2}),
        ("aab", 64, {1: 2, 2: 16}),
        ("aab", 8, {1: 2, 2: 6}),
        ("abc", 8, {0: 3, 1: 3, 2: 2}),
        ("aaaa", 3, {3: 3}),
        ("abc", 2, {0: 1, 1: 1, 2: 1}),
    ],
)
def test_a_machine_has_one_worker_with_as_many_processes_as_shards_can_use(
    machines: str, shards: int | None, processes: dict[int, int]
) -> None:
    plans = plan_workers(reversed(on(machines)), shards)
    assert {rank: plan.processes for rank, plan in plans.items()} == processes


def test_a_gpu_limits_only_the_processes_of_a_model_that_can_use_it() -> None:
    members = [Member(rank=0, machine="a", capacity=1, cpu_capacity=16)]
    assert [plan_workers(members, 8, may_use_gpus)[0].processes for may_use_gpus in (True, False)] == [1, 8]


def test_a_given_number_of_processes_counts_for_each_rank() -> None:
    members = [member.model_copy(update={"processes": 3}) for member in on("aab")]
    plans = plan_workers([*members, Member(rank=3, machine="c", capacity=5)], None)
    assert [plan.processes for plan in plans.values()] == [6, 3, 5]


def test_a_worker_gets_the_cores_and_gpus_of_its_ranks_but_not_those_of_another_container() -> None:
    members = [
        Member(rank=rank, machine="a", container=container, cores=(rank,), gpus=(str(rank),), capacity=4)
        for rank, container in enumerate("xxy")
    ]
    assert plan_workers(members, 8) == {
        1: WorkerPlan(processes=2, cores=(0, 1), gpus=("0", "1")),
        2: WorkerPlan(processes=1, cores=(2,), gpus=("2",)),
    }


@pytest.mark.parametrize(
    ("machines", "count", "ranks"),
    [("aabbc", None, [2, 4]), ("aa", None, []), ("ab", 3, [1, 0, 1]), ("bc", 3, [0, 1, 0]), ("abc", 1, [1])],
)
def test_followers_go_to_other_machines_first(machines: str, count: int | None, ranks: list[int]) -> None:
    assert [member.rank for member in plan_followers(on(machines), "a", count)] == ranks


def test_the_worker_of_a_silent_rank_is_moved_and_its_server_is_reported_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    now = [0.0]
    monkeypatch.setattr("paramserver.launch.ranks.roster.time", SimpleNamespace(monotonic=lambda: now[0]))
    roster, (first, second, third) = Roster(), on("abb")
    third = third.model_copy(update={"followers": {1: "b:7"}})
    for member in (first, second, third):
        assert roster.report(member).worker is None
    assert roster.start_followers([third], ["state"], lambda: None) == ["b:7"]
    roster.open(5)
    roster.check()
    role = roster.report(third)
    assert (role.port, role.peers, role.followers, roster.workers()) == (5, ("b:7",), {1: "state"}, [0, 2])
    roster.report(third.model_copy(update={"followers": {}}))
    with pytest.raises(ServerLost, match=r"rank 2.*restarted"):
        roster.check()
    now[0] += RANK_TIMEOUT_S + 1
    roster.report(first)
    assert roster.report(second).worker is None
    with pytest.raises(ServerLost, match=r"rank 2.*no longer reports"):
        roster.check()
    assert roster.report(second).worker is not None
