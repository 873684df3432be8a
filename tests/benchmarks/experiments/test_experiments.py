"""Every experiment runs from start to end at its smallest size."""

from __future__ import annotations

import csv
import importlib
import re
import shutil
from pathlib import Path

import pytest

pytest.importorskip("sklearn")
pytest.importorskip("matplotlib")

report = importlib.import_module("benchmarks.experiments.report")

EXPERIMENTS = ("byzantine", "delays", "local_steps", "stragglers", "compression")


@pytest.mark.long
@pytest.mark.parametrize("name", EXPERIMENTS)
def test_an_experiment_writes_runs_table_and_picture(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page = tmp_path / "page.md"
    shutil.copy(report.PAGE, page)
    monkeypatch.setattr(report, "PAGE", page)
    experiment = importlib.import_module(f"benchmarks.experiments.{name}").EXPERIMENT
    report.command(experiment, ["--tiny", "--seeds", "0", "--out", str(tmp_path), "--write"])
    seeds = ["0"]
    if name == "delays":
        # All experiments share the command line, so one of them is enough to test it.
        report.command(experiment, ["--tiny", "--seeds", "1", "--out", str(tmp_path), "--write", "--keep"])
        seeds.append("1")
    with (tmp_path / f"{name}.csv").open() as lines:
        found = [row["seed"] for row in csv.DictReader(lines)]
    assert all(found.count(seed) == len(found) / len(seeds) > 1 for seed in seeds)
    assert (tmp_path / f"{name}.png").read_bytes().startswith(b"\x89PNG")
    assert page.read_text() != report.RESULTS.parents[2].joinpath("docs/experiments.md").read_text()
    assert f"![{name}]" in page.read_text()
    shown = capsys.readouterr().out
    report.command(experiment, ["--draw-only", "--out", str(tmp_path)])
    assert shown.endswith(capsys.readouterr().out), "the same table from the file as from the runs"


@pytest.mark.long
def test_the_study_of_backup_workers_writes_runs_table_and_picture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    study = importlib.import_module("benchmarks.experiments.backup_workers")
    page = tmp_path / "page.md"
    shutil.copy(report.PAGE, page)
    monkeypatch.setattr(report, "PAGE", page)
    monkeypatch.setattr(study, "METHODS", {"2 backup workers": study.METHODS["2 backup workers"]})
    monkeypatch.setattr(study, "RATES", [0.3])
    study.main(["--seeds", "1", "--out", str(tmp_path), "--write"])
    assert len((tmp_path / "backup_workers.csv").read_text().splitlines()) == 2
    assert (tmp_path / "backup_workers.png").read_bytes().startswith(b"\x89PNG")
    assert "| 1 of 1 " in page.read_text()


@pytest.mark.long
def test_the_rules_of_thumb_produce_the_pictures_on_their_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rules = importlib.import_module("benchmarks.experiments.rules_of_thumb")
    for name, value in {"REPEATS": 1, "STEPS": [2], "BATCHES": [16], "WORKERS": [1], "FAR_BATCHES": [256]}.items():
        monkeypatch.setattr(rules, name, value)
    train = rules.train
    monkeypatch.setattr(
        rules, "train", lambda workers, batch, steps, *more: train(workers, batch, min(steps, 3), *more)
    )
    rules.main(["--out", str(tmp_path)])
    shown = re.findall(r"\(\.\./benchmarks/experiments/results/(\w+\.svg)\)", rules.PAGE.read_text(encoding="utf-8"))
    assert len(shown) == len(rules.RULES)
    assert sorted(shown) == sorted(file.name for file in tmp_path.glob("*.svg"))
