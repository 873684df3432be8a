"""The commands for separate processes in the README and the tutorial fit the textbook line."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from paramserver.cli.app import create_app
from tests.support.processes.cluster import Cluster, until

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")


def test_a_server_and_two_workers_print_slope_and_intercept_in_sync_and_async(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    page = (ROOT / "docs/textbook.md").read_text(encoding="utf-8")
    *workers, train = re.findall(r"^    paramserver ((?:work|train) .*)", page, re.MULTILINE)
    [printed] = re.findall(r"and prints `(.*?)`", page)
    cluster = Cluster(tmp_path)
    try:
        # The default port may be in use.
        control = cluster.server()
        for command in workers:
            cluster.start("cli", *shlex.split(command), "--server", control.address)
        until(lambda: len(control.status().workers) == 2, "both workers")
        for mode, options in (("sync", []), ("async", ["--mode", "async"])):
            arguments = shlex.split(train.replace("127.0.0.1:50051", control.address))
            status, said = cluster.run("cli", *arguments, *options)
            assert status == 0, said
            assert printed in said.splitlines()
            assert ('"async"' in control.status().job_json) == (mode == "async")
    finally:
        cluster.end()


def test_two_workers_that_each_own_a_file_fit_the_line_of_all_rows(tmp_path: Path) -> None:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    section = README.partition("## Job files and the client")[2].partition("\n## ")[0]
    serve, *workers, train = map(shlex.split, re.findall(r"^\$ paramserver (.*)", section, re.MULTILINE))
    cluster = Cluster(tmp_path)
    try:
        control = cluster.server("127.0.0.1:0", *serve[1:])
        for command in workers:
            cluster.start("cli", *command, "--server", control.address)
        status, said = cluster.run("cli", *train[:-1], control.address)
    finally:
        cluster.end()
    assert status == 0, said
    assert {*re.findall(r"^…\n(.*)", section, re.MULTILINE)} < {*said.splitlines()}
    assert "warning" not in said
    [line] = re.findall(r"slope (\S+), intercept (\S+)", said)
    assert [*map(float, line)] == pytest.approx([2, 1], abs=0.03)


def test_the_readme_is_short_and_its_ratios_are_the_measured_ones() -> None:
    assert len(README.splitlines()) <= 150
    performance = (ROOT / "docs/performance.md").read_text(encoding="utf-8")
    release = performance.partition("\n## Version ")[2].partition("\n## ")[0]
    measured = re.findall(r"\| ([\d.]+) \(", release)
    assert len(measured) == 10
    assert re.findall(r"\| ([\d.]+) \|$", README, re.MULTILINE) == measured


def test_the_help_cuts_off_no_summary_and_gives_flags_no_type(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    for command in ([], ["train"]):
        create_app()([*command, "--help"], prog_name="paramserver", standalone_mode=False)
    said = capsys.readouterr().out
    assert "--json " in said
    assert "<bool>" not in said
    assert not [line for line in said.splitlines()[1:] if line.endswith("...")]
