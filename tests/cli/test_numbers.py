"""Nonsensical numbers are invalid requests, and no process is started for them."""

from __future__ import annotations

import math
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from paramserver import Client, RequestError
from paramserver.cli.app import create_app
from paramserver.cli.output import print_json


@pytest.mark.parametrize("timeout_s", [-1.0, math.nan])
def test_an_invalid_timeout_is_refused(timeout_s: float) -> None:
    with pytest.raises(RequestError, match="timeout is"):
        Client("127.0.0.1:1", timeout_s)


@pytest.mark.parametrize(
    "arguments",
    [
        ["train", "job.toml", "--workers", str(2**70)],
        ["demo", "--workers", str(2**70)],
    ],
    ids=" ".join,
)
def test_an_absurdly_large_number_is_refused_before_anything_starts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.toml").write_text('[task]\nuse = "linear_regression"\n[data]\nsource = "builtin:diabetes"\n')
    error = CliRunner().invoke(create_app(), arguments).exception
    assert isinstance(error, RequestError)
    assert re.search(r"allowed are (up|1) to", str(error))
    assert [entry.name for entry in tmp_path.iterdir()] == ["job.toml"]


def test_json_has_null_for_a_number_that_is_not_finite(capsys: pytest.CaptureFixture[str]) -> None:
    print_json({"losses": [0.1, float("nan"), float("inf")]})
    assert capsys.readouterr().out == '{"losses": [0.1, null, null]}\n'
