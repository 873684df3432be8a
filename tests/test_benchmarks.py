"""The benchmark of rounds and the experiments still run against the current interface, at their smallest size."""

from __future__ import annotations

import importlib
import json
from pathlib import Path

import pytest

from benchmarks import rounds

pytestmark = pytest.mark.long

pytest.importorskip("sklearn")
pytest.importorskip("matplotlib")


def test_rounds_are_timed(capsys: pytest.CaptureFixture[str]) -> None:
    rounds.main(size=1000, rounds=20, transport="stream", as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert 0 < found["p10_ms"] <= found["median_ms"] <= found["p90_ms"]
    assert found["bytes_pushed"] == 2 * 1000 * 4


@pytest.mark.parametrize("name", ["byzantine", "delays", "local_steps", "stragglers", "compression"])
def test_an_experiment_writes_its_table_and_picture(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = importlib.import_module("benchmarks.experiments.report")
    experiment = importlib.import_module(f"benchmarks.experiments.{name}").EXPERIMENT
    report.command(experiment, ["--tiny", "--seeds", "0", "--out", str(tmp_path)])
    assert "| --- |" in capsys.readouterr().out
    assert {row["seed"] for row in report.read(tmp_path / f"{name}.csv")} == {0}
    assert (tmp_path / f"{name}.png").read_bytes().startswith(b"\x89PNG")
