"""A file, a folder, a pattern and a URL get the same defaults, and the client reads no rows of large data."""

from __future__ import annotations

import socket
import threading
from pathlib import Path
from typing import Any

import pytest
from pyarrow import fs

import paramserver as ps
from paramserver.models.files import data_file, locations, reachability
from paramserver.models.loading.access import Access
from paramserver.tabular import solvers
from paramserver.tabular.readers import data_profile
from paramserver.training import train_call
from paramserver.training.settings.defaults import complete
from paramserver.wire.job.length import total_epochs, total_steps

ROWS = 800
FORMS = ["all.txt", "parts", "parts/*.txt", "s3://parts"]


@pytest.fixture(autouse=True)
def svmlight_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write the same rows, sorted by label, in all forms. No name reveals the format."""
    lines = [f"{2 * row // ROWS} 1:{row / ROWS - 0.5} 2:1\n" for row in range(ROWS)]
    (tmp_path / "all.txt").write_text("".join(lines), encoding="utf-8")
    (tmp_path / "parts").mkdir()
    for start in range(0, ROWS, 200):
        (tmp_path / f"parts/{start}.txt").write_text("".join(lines[start : start + 200]), encoding="utf-8")
    system = fs.SubTreeFileSystem(str(tmp_path), fs.LocalFileSystem())
    monkeypatch.setattr(locations, "file_system", lambda url: (system, url.removeprefix("s3://")))
    monkeypatch.setattr(reachability, "_retry_times", {})
    monkeypatch.chdir(tmp_path)


def completed(use: str, source: str, **data: Any) -> ps.Job:
    return complete(ps.Job.from_dict({"task": {"use": use}, "data": {"source": source, **data}}), Access.unrestricted())


@pytest.mark.parametrize("source", FORMS)
def test_small_data_is_counted_and_recognised_as_sparse(source: str) -> None:
    job = completed("mlp", source, batch_size=8)
    assert job.train.epochs == 30
    assert not job.data.standardize


@pytest.mark.parametrize("source", [*FORMS, "only-on-the-workers"])
def test_data_that_is_not_counted_trains_just_as_long(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data_file, "LARGE_BYTES", 1000)
    monkeypatch.delattr(data_profile, "open_source")
    assert total_steps(completed("mlp", source, batch_size=8), [ROWS]) == 30 * ROWS // 8
    sparse = completed("sparse_logistic_regression", source)
    assert [total_epochs(sparse, [rows]) for rows in (ROWS, 150_000, 300_000)] == [10, 3, 1]


@pytest.mark.parametrize("source", FORMS)
def test_limits_apply_to_the_size_of_all_files(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    job = completed("logistic_regression", source)
    assert job.task.use == "logistic_regression"
    assert not train_call.needs_workers(job, Access.unrestricted())
    limit = Path("all.txt").stat().st_size - 1
    monkeypatch.setattr(solvers, "_MAX_SPARSE_BYTES", limit)
    monkeypatch.setattr(train_call, "MAX_IN_PROCESS_DATA_BYTES", limit)
    assert completed("logistic_regression", source).task.use == "sparse_logistic_regression"
    assert train_call.needs_workers(job, Access.unrestricted())


def test_a_run_continues_after_its_url_has_stopped_answering_the_client(monkeypatch: pytest.MonkeyPatch) -> None:
    settings: dict[str, Any] = {"workers": 0, "hidden": [2]}
    longer = ps.train("mlp", "s3://parts", epochs=2, **settings)
    ps.train("mlp", "s3://parts", epochs=1, run="run", **settings)
    answer = threading.Event()
    monkeypatch.setattr(reachability, "_probe", lambda *_: answer.wait())
    monkeypatch.setattr(reachability, "TIMEOUT_S", 0.05)
    try:
        assert completed("mlp", "s3://parts").data.standardize
        assert ps.train("mlp", "s3://parts", epochs=2, run="run", **settings).theta_sha256 == longer.theta_sha256
    finally:
        answer.set()


@pytest.mark.long
def test_an_object_store_that_refuses_connections_is_no_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locations, "file_system", fs.FileSystem.from_uri)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        options = f"scheme=http&region=us-east-1&endpoint_override=127.0.0.1:{closed.getsockname()[1]}"
        assert not completed("mlp", f"s3://id:secret@bucket/rows.svm?{options}").data.standardize
