"""Programs outside `sync` get the steps of `sync`, also if something happens in the middle of a round.

The gradients do not depend on θ, so the result must be that of `sync`, however stale they are.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from itertools import islice
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver as ps
from paramserver.v1 import pull_push_pb2 as api
from paramserver.v1.pull_push_pb2_grpc import ParameterServiceStub
from tests.support.command_line import run_cli
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers, changed_server

RANKS, STEPS = 3, 4
KEYS = np.arange(10)
ADAM = {"optimizer": "adam", "learning_rate": 0.1, "clip_norm": 1.5}
TABLES = {"tables": {"t": ps.Table(2, 0.5)}}


def push(server: ps.Connection, step: int, has_table: bool, has_gaps: bool) -> None:
    assert server.rank is not None
    rng = np.random.default_rng([step, server.rank])
    gradient: dict[str, Any] = {"w": rng.normal(size=6).astype(server.pull()["w"].dtype)}
    if has_table:
        gradient["t"] = rng.choice(KEYS, 4), rng.normal(size=(4, 2))
    server.push(None if has_gaps and (step + server.rank) % 4 == 2 else gradient, samples=int(rng.integers(1, 9)))


def train(
    address: str, name: str, pushes: range = range(RANKS * STEPS), then: Mapping[int, Callable] = {}, **settings: Any
) -> None:
    """Let the ranks take turns. `then` says what happens after a number of pushes."""
    settings = {"mode": "async", "workers": RANKS, "init": {"w": np.zeros(6)}, "dtype": "float64", **settings}
    has_gaps = settings.pop("has_gaps", "updates" not in settings)
    if "updates" not in settings:
        settings["steps"] = STEPS
    with ExitStack() as stack:
        servers = [stack.enter_context(ps.connect(address, name, rank=rank, **settings)) for rank in range(RANKS)]
        loops = [server.steps() for server in servers]
        for number in pushes:
            step, rank = divmod(number, RANKS)
            assert next(loops[rank]) == step
            push(servers[rank], step, "tables" in settings, has_gaps)
            if settings["mode"] != "sync":
                servers[rank]._source.wait_until_confirmed()
            then.get(number + 1, lambda: None)()
        for loop in loops:
            assert not list(loop)


def values(address: str, name: str) -> np.ndarray:
    return np.concatenate([each.ravel() for key, each in sorted(ps.read(address, name).items())])


def of_sync(address: str, name: str, **settings: Any) -> np.ndarray:
    train(address, name, mode="sync", **settings)
    return values(address, name)


@pytest.mark.parametrize("mode", ["async", "ssp"])
@pytest.mark.parametrize("settings", [{"learning_rate": 0.1}, ADAM], ids=["sgd", "adam"])
def test_unequal_samples_and_ranks_without_data_count_as_in_sync(address: str, mode: str, settings: dict) -> None:
    name = f"parts-{mode}-{len(settings)}"
    train(address, name, mode=mode, **settings, **TABLES)
    np.testing.assert_allclose(values(address, name), of_sync(address, f"{name}-sync", **settings, **TABLES), 1e-9)


@pytest.mark.parametrize("wire", [{"push": "bf16"}, {"push": "int8", "pull": "int8"}], ids=["bf16", "int8"])
def test_compressed_pushes_give_the_step_of_sync_up_to_their_rounding(address: str, wire: dict) -> None:
    settings = {"momentum": 0.9, "learning_rate": 0.1, "dtype": "float32", "init": {"w": np.zeros(6, np.float32)}}
    name = f"compressed-{wire['push']}"
    train(address, name, **settings, **wire)
    exact = of_sync(address, f"{name}-sync", **settings)
    np.testing.assert_allclose(values(address, name), exact, atol=0.02 * np.abs(exact).max())


def test_a_gradient_that_max_delay_refuses_has_no_part_in_the_round(address: str) -> None:
    settings: dict[str, Any] = {"init": {"w": 0.0}, "workers": 2, "mode": "async", "max_delay": 1, "momentum": 0.5}
    with ExitStack() as stack:
        fast, slow = (stack.enter_context(ps.connect(address, "late", rank=rank, **settings)) for rank in (0, 1))
        fast_steps, slow_steps = fast.steps(), slow.steps()
        next(slow_steps), slow.pull()
        for _ in range(3):
            next(fast_steps), fast.pull(), fast.push({"w": 2.0})
        next(fast_steps)
        slow.push({"w": 1000.0})
        assert next(slow_steps) == 0
        slow.pull(), slow.push({"w": 6.0}), next(slow_steps)
        assert ps.read(address, "late")["w"] == pytest.approx(-0.1 * (2 + (0.5 * 2 + 4)))
        fast.stop()


def test_rounds_of_a_rank_without_data_are_no_sign_of_convergence(address: str) -> None:
    settings: dict[str, Any] = {"init": {"w": 0.0}, "workers": 2, "mode": "async", "steps": 300, "tolerance": 1e-4}
    with ExitStack() as stack:
        busy, idle = (stack.enter_context(ps.connect(address, "idle", rank=rank, **settings)) for rank in (0, 1))
        next(busy_steps := busy.steps()), busy.push({"w": 1.0}, loss=3.0), next(busy_steps)
        for _ in islice(idle_steps := idle.steps(), 20):
            idle.push(None)
        assert next(idle_steps, None) == 20
        busy.stop()


def test_with_updates_a_rank_that_has_left_no_longer_counts(address: str) -> None:
    settings: dict[str, Any] = {"init": {"w": 0.0}, "workers": 2, "mode": "async", "updates": 6}
    with ps.connect(address, "left", rank=0, **settings) as stays:
        with ps.connect(address, "left", rank=1, **settings) as leaves:
            next(leaves.steps()), leaves.push({"w": 0.0}, samples=990)
        for _ in stays.steps():
            stays.push({"w": -1.0}, samples=10)
        assert stays.pull()["w"] == pytest.approx(0.1 * (10 / 1000 + 2))


@pytest.mark.parametrize("reduce", ["mean", "sum"])
def test_the_ages_of_rows_count_steps(address: str, reduce: str) -> None:
    settings = {"reduce": reduce, "table_max_age": 2, "has_gaps": False, **TABLES}
    for mode in ("sync", "async"):
        train(address, f"ages-{reduce}-{mode}", mode=mode, **settings)
    sync, other = (ps.read(address, f"ages-{reduce}-{mode}") for mode in ("sync", "async"))
    assert [*sync["t.keys"]] == [*other["t.keys"]]
    assert [*sync["t.versions"]] == [*other["t.versions"]]


def test_a_job_that_has_ended_in_the_middle_of_a_round_is_extended(address: str) -> None:
    train(address, "extended", range(5), updates=5, **ADAM, **TABLES)
    expected = of_sync(address, "extended-sync", has_gaps=False, **ADAM, **TABLES)
    train(address, "extended", range(5, RANKS * STEPS), updates=RANKS * STEPS, **ADAM, **TABLES)
    np.testing.assert_allclose(values(address, "extended"), expected, 1e-9)


@pytest.mark.ci
@pytest.mark.parametrize("durability", ["snapshot", "log"])
def test_two_servers_that_are_killed_in_the_middle_of_rounds_give_the_bits_of_one(
    cluster: Cluster, address: str, durability: str
) -> None:
    servers = Servers(cluster, 2, keep=True)
    settings = ADAM | (TABLES if durability == "snapshot" else {})

    def kill(partition: int) -> None:
        if durability == "snapshot":
            with ps.Client(servers.addresses) as client:
                client.checkpoint()
        servers.kill(partition)

    train(servers.addresses, "killed", then={5: lambda: kill(1), 7: lambda: kill(0)}, durability=durability, **settings)
    train(address, f"undisturbed-{durability}", **settings)
    assert values(servers.addresses, "killed").tobytes() == values(address, f"undisturbed-{durability}").tobytes()


@pytest.mark.ci
def test_an_open_round_moves_to_more_servers(cluster: Cluster, address: str) -> None:
    one = cluster.server("127.0.0.1:0", "--state", str(cluster.folder / "one"))
    train(one.address, "moved", range(5), updates=5, **ADAM, **TABLES)
    backup, restored = cluster.folder / "backup", cluster.folder / "restored"
    assert run_cli("backup", str(backup), "--server", one.address) == 0
    assert run_cli("restore", str(backup), str(restored), "--servers", "2") == 0
    for number in range(2):
        (restored / f"server-{number}").rename(cluster.folder / f"state-{number}")
    two = Servers(cluster, 2, keep=True)
    train(two.addresses, "moved", range(5, RANKS * STEPS), updates=RANKS * STEPS, **ADAM, **TABLES)
    expected = of_sync(address, "moved-sync", has_gaps=False, **ADAM, **TABLES)
    np.testing.assert_allclose(values(two.addresses, "moved"), expected, 1e-9)


#: Makes a server take a whole step for each push, and write snapshots that know nothing of rounds.
EARLIER_RELEASE = (
    "import paramserver.wire.job.rounds as r; r.round_size = lambda *_, **__: 1; "
    "from paramserver.snapshots.snapshot import Snapshot as S; record = S._record; "
    "S._record = lambda self: {key: value for key, value in record(self).items() if key != 'round'}"
)


@pytest.mark.ci
def test_a_job_of_an_earlier_release_keeps_counting_without_reduce(cluster: Cluster) -> None:
    def count(address: str, steps: int) -> None:
        settings: dict[str, Any] = {"init": {"w": 0.0}, "workers": 2, "mode": "async", "learning_rate": 1, **TABLES}
        with ExitStack() as stack:
            ranks = [stack.enter_context(ps.connect(address, "old", rank=r, steps=steps, **settings)) for r in (0, 1)]
            for _ in zip(*(rank.steps() for rank in ranks), strict=True):
                ranks[0].push({"w": -1.0, "t": ([3], np.ones((1, 2)))})
                ranks[1].push(None)

    earlier = changed_server(cluster, EARLIER_RELEASE, "--state", "state")
    count(earlier.address, 2)
    earlier.process.terminate()
    earlier.process.wait()
    today = cluster.server("127.0.0.1:0", "--state", str(cluster.folder / "state"))
    count(today.address, 5)
    assert ps.read(today.address, "old")["w"] == 5
    with ps.Client(today.address) as client:
        assert client.status("old").version == 5


@pytest.mark.parametrize(
    "settings",
    [
        {"learning_rate": 1},
        {"learning_rate": 1.0, "mode": "ssp", "rank": None},
        {"groups": [{"tensors": ["w"], "learning_rate": 1}]},
        {"optimizer": "adam", "groups": [{"tensors": ["t"], "name": "sgd", "learning_rate": 1}]},
    ],
)
def test_a_program_that_may_count_is_refused_until_it_sets_reduce(address: str, settings: dict) -> None:
    settings = {"init": {"w": 0.0}, "workers": 2, "rank": 0, "mode": "async", **TABLES, **settings}
    with pytest.raises(ps.RequestError, match=r'reduce="sum".*reduce="mean"'):
        ps.connect(address, "unclear", **settings)
    with pytest.raises(ps.ParamserverError, match="does not know job"):
        ps.read(address, "unclear")


@pytest.mark.parametrize(
    ("name", "settings", "expected"),
    [
        ("sum", {"reduce": "sum"}, 12),
        ("mean", {"reduce": "mean"}, 2),
        ("alone", {"workers": 1}, 4),
        ("scheduled", {"schedule": "piecewise", "points": [[0, 0.5]]}, 1),
        ("momentum", {"momentum": 0.5}, 2),
    ],
)
def test_a_rate_of_1_is_accepted_if_its_meaning_is_clear(
    address: str, name: str, settings: dict, expected: int
) -> None:
    settings = {"init": {"w": 0.0}, "workers": 2, "mode": "async", "updates": 1, "learning_rate": 1, **settings}
    with ps.connect(address, f"clear-{name}", rank=None, **settings) as server:
        for _ in server.steps():
            server.push({"w": -4.0}, samples=3)
        assert server.pull()["w"] == expected


def test_plain_grpc_clients_pass_reduce_in_their_settings(cluster: Cluster) -> None:
    with grpc.insecure_channel(cluster.server("127.0.0.1:0", "--insecure").address) as channel:
        server = ParameterServiceStub(channel)
        request = api.CreateRequest(name="count", init={"w": api.Tensor(values=[0])}, workers=2, mode="async")
        request.learning_rate = 1
        with pytest.raises(grpc.RpcError, match="settings_json"):
            server.Create(request)
        request.settings_json = json.dumps({"reduce": "sum"})
        server.Create(request)
        server.Pull(api.PullRequest(name="count", rank=0))
        server.Push(api.PushRequest(name="count", rank=0, gradient={"w": api.Tensor(values=[-7])}, samples=1))
        assert server.Pull(api.PullRequest(name="count", rank=0)).theta["w"].values == [7]
