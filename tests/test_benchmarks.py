"""The benchmarks and the experiments still run against the current interface, at their smallest size."""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path

import pytest

from benchmarks import ddp, many_ranks, rounds
from benchmarks.deep_fm import beyond_memory
from benchmarks.kvstore.__main__ import measure
from benchmarks.kvstore.plan import Comparison, Load, Setup
from benchmarks.large_data.large_table import load, phases
from benchmarks.large_data.large_table.servers import ROOT
from benchmarks.machines import Unavailable
from benchmarks.plain_loop.__main__ import COMPARISONS, compare, step_s

pytestmark = pytest.mark.long

pytest.importorskip("sklearn")
pytest.importorskip("matplotlib")


def test_a_program_is_timed_beside_a_plain_loop() -> None:
    [row] = compare(COMPARISONS["program"]._replace(steps={8: 10}), batch_size=8, runs=1)
    assert all(float(cell.replace(",", "")) > 0 for cell in row[2:5])


@pytest.mark.parametrize("way", ["tensors", "module", "two-shards", "loader", "connect"])
def test_each_way_to_train_with_pytorch_is_timed(way: str) -> None:
    pytest.importorskip("torch")
    assert step_s(COMPARISONS["loop"]._replace(steps={8: 10}), way, batch_size=8) > 0


@pytest.mark.parametrize("way", ["ddp", "connect"])
def test_a_pytorch_loop_is_timed(way: str) -> None:
    pytest.importorskip("torch")
    assert min(ddp.measure(way, "transformer", ddp.SET_UPS["transformer"]._replace(steps=20))) > 0


def test_rounds_are_timed(capsys: pytest.CaptureFixture[str]) -> None:
    rounds.main(size=1000, rounds=20, transport="stream", as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert 0 < found["p10_ms"] <= found["median_ms"] <= found["p90_ms"]
    assert found["bytes_pushed"] == 2 * 1000 * 4


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.timeout(900)
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_hundreds_of_ranks_get_the_right_sum_without_a_warning(mode: str) -> None:
    assert many_ranks.measure(300, mode).megabytes < 1


def test_all_transports_of_the_kvstore_benchmark_give_the_same_bits() -> None:
    comparison = Comparison(Setup("rows", 5000, dim=4, servers=2), [Load(3, 1000, "zipf")], [])
    try:
        found = list(measure(comparison, dict.fromkeys(["shm", "tcp", "enc"], sys.executable), repeats=1))
    except Unavailable as error:
        pytest.skip(str(error))
    assert len({each.bits for each in found}) == 1
    assert all(each.total > 0 and min(each.times) > 0 for each in found)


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


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
@pytest.mark.timeout(600)
def test_the_deep_click_model_is_measured_on_its_files(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("torch", reason="needs PyTorch: make test-all")
    beyond_memory.main(["--data-mb", "1", "--table-mb", "1"])
    found = json.loads(capsys.readouterr().out)
    assert found["predictions"] == beyond_memory.ROWS_PER_FILE
    assert found["metrics"]["test_auc"] > 0.7


@pytest.mark.skipif(sys.platform != "linux", reason="reads the memory of processes from /proc")
@pytest.mark.timeout(600)
def test_every_phase_of_a_large_table_is_measured() -> None:
    results = phases.measure(ROOT, load.Load(200, "wide", "skewed"), phases.PHASES, limit_shares=None)
    assert {name: figures.get("failed") for name, figures in results.items()} == dict.fromkeys(phases.PHASES)
