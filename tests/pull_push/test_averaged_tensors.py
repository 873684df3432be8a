"""Outside `sync`, an averaged tensor stays within the range of the values that the workers have computed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.cluster import Cluster, until
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import connect

WORKERS, TINY = 24, 1e-6
INIT = {"w": 0.0, "variance": 1.0, "mean": 0.0, "count": 0.0, "constant": 1.9876543}
SETTINGS: dict[str, Any] = {
    "init": {name: np.full(3, value, np.float32) for name, value in INIT.items()},
    "groups": [{"tensors": ["variance", "mean", "count", "constant"], "average": True}],
    "mode": "async",
    "reduce": "mean",
    "steps": None,
}


def changes(old: dict[str, Any], rank: int, momentum: float | None) -> dict[str, Any]:
    """Return what a batch normalisation pushes whose batch has a tiny variance, and the rank as its mean."""
    share = momentum or 1 / (np.round(old["count"]) + 1)
    zeros = np.zeros(3, np.float32)
    moved = {"variance": share * (old["variance"] - TINY), "mean": share * (old["mean"] - rank)}
    return {"w": zeros, "constant": zeros, "count": zeros - 1, **moved}


def history(address: str, name: str, order: Sequence[int], momentum: float | None, **settings: Any) -> dict[str, Any]:
    """Let the ranks push in this order. Each pulls again at once. Return every version of each tensor."""
    versions = []
    with ExitStack() as stack:
        settings = SETTINGS | settings | {"workers": max(order) + 1}
        ranks = [stack.enter_context(connect(address, name, rank=rank, **settings)) for rank in sorted({*order})]
        loops: list[Iterator[int]] = [server.steps() for server in ranks]

        def begin(rank: int) -> dict[str, Any]:
            next(loops[rank])
            return ranks[rank].pull()

        pulled = [begin(rank) for rank in range(len(ranks))]
        for rank in order:
            ranks[rank].push(changes(pulled[rank], rank, momentum), samples=7)
            pulled[rank] = begin(rank)
            versions.append(pulled[rank])
        ranks[0].stop()
    return {name: np.array([theta[name][0] for theta in versions]) for name in INIT}


def assert_valid(seen: dict[str, Any]) -> None:
    # "Old minus new" in float32 knows the new value only to the precision of the old one.
    assert 0.9 * TINY <= seen["variance"].min() <= seen["variance"].max() <= 1
    assert 0 <= seen["mean"].min() <= seen["mean"].max() <= WORKERS - 1
    assert (seen["constant"] == np.float32(INIT["constant"])).all()
    assert np.diff(seen["count"]).min(initial=0) > -1


@pytest.mark.parametrize(
    ("momentum", "settings"),
    [(1.0, {}), (None, {"mode": "ssp"}), (0.5, {"weighted": True, "refuse_norm": 0.1})],
)
def test_many_workers_track_the_mean_of_their_statistics(
    address: str, momentum: float | None, settings: dict[str, Any]
) -> None:
    steps = 20
    seen = history(address, f"many-{momentum}", [*range(WORKERS)] * steps, momentum, **settings)
    assert_valid(seen)
    assert seen["variance"][-1] < 0.01
    np.testing.assert_allclose(seen["mean"][-WORKERS:], (WORKERS - 1) / 2, atol=2.5)
    assert steps / 2 <= seen["count"][-1] <= steps


def test_pushes_from_one_version_give_their_mean_as_in_sync(address: str) -> None:
    seen = history(address, "one-version", range(5), 1.0)
    assert (seen["mean"][-1], seen["count"][-1]) == (2, 1)


@pytest.mark.ci
def test_a_very_slow_worker_does_no_harm_on_two_servers(cluster: Cluster) -> None:
    seen = history(Servers(cluster, 2).addresses, "slow", [0, 1, 2] * 60 + [3, 0, 1, 2], 1.0)
    assert_valid(seen)
    assert seen["variance"][-1] < 2 * TINY


def test_a_constant_does_not_drift(address: str) -> None:
    assert_valid(history(address, "constant", [0] * 50, 0.1))


def test_a_second_pull_does_not_change_what_a_push_means(address: str) -> None:
    settings = SETTINGS | {"workers": 2}
    with connect(address, "twice", **settings) as slow, connect(address, "twice", rank=1, **settings) as fast:
        next(slow.steps())
        first = slow.pull()
        next(fast.steps())
        fast.push(changes(fast.pull(), 1, 1.0) | {"w": -np.ones(3, np.float32)})
        until(lambda: slow.pull()["w"][0] == 1 / 2, "the other push")
        assert slow.pull()["variance"][0] == 1
        slow.push(changes(first, 0, 1.0))
        assert slow.pull()["variance"][0] == pytest.approx(TINY, rel=0.1)


def test_a_growing_counter_is_not_a_divergence(address: str) -> None:
    with connect(address, "counter", **SETTINGS | {"steps": 30}) as server:
        for step in server.steps():
            server.push(changes(server.pull(), 0, 0.1) | {"count": np.full(3, -(2.0**step), np.float32)})
        assert not server.warnings


@pytest.mark.parametrize("key", ["push", "pull"])
def test_compression_is_refused(address: str, key: str) -> None:
    with pytest.raises(ps.RequestError, match=r"compression in mode 'async' cannot be combined with .* average = true"):
        connect(address, "rounded", **SETTINGS | {key: "bf16"})
