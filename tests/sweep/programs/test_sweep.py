"""The first seeds of the sweep, and whether it notices a fault. `make sweep` runs more seeds."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any

import pytest

import paramserver as ps

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from tests.sweep.programs.verdicts import Servers, judge, start_clusters

pytestmark = pytest.mark.ci


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[int, Servers]]:
    with start_clusters(tmp_path_factory.mktemp("sweep")) as started:
        yield started


def test_each_program_equals_torch_is_refused_by_name_or_differs_as_documented(clusters: dict[int, Servers]) -> None:
    verdicts = {seed: judge(seed, clusters) for seed in range(40)}
    assert {seed: verdict.detail for seed, verdict in verdicts.items() if verdict.kind == "failed"} == {}
    assert {verdict.kind for verdict in verdicts.values()} == {"equal", "refused", "documented difference"}


@pytest.mark.parametrize(
    ("seed", "level", "line", "shift", "told"),
    [
        (40, logging.WARNING, "rank 1 never pushed", 0.0, "ps.read warned"),
        (41, logging.INFO, "training has diverged", 0.0, "the log says"),
        (42, logging.INFO, "", 0.001, "θ differs"),
        (43, logging.INFO, "", float("nan"), "θ differs"),
    ],
)
def test_a_false_alarm_or_a_wrong_result_fails_a_seed(
    clusters: dict[int, Servers],
    monkeypatch: pytest.MonkeyPatch,
    seed: int,
    level: int,
    line: str,
    shift: float,
    told: str,
) -> None:
    read = ps.read

    def faulty_read(address: str, name: str) -> dict[str, Any]:
        logging.getLogger(read.__module__).log(level, line)
        theta = read(address, name)
        return {**theta, "b": theta["b"] + shift}

    monkeypatch.setattr(ps, "read", faulty_read)
    verdict = judge(seed, clusters)
    assert verdict.kind == "failed"
    assert told in verdict.detail
