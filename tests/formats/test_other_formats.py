"""Files of another format get one sentence and stay as they are, whichever command meets them."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from safetensors import safe_open

import paramserver as ps
from paramserver.launch.ranks.environment import Group
from paramserver.models.files import cache
from paramserver.server.storage.state_directory import StateDirectory
from paramserver.server.storage.untrusted_state import keep_only_snapshots
from paramserver.training.runs.launch import Launch
from paramserver.training.runs.launched_run import launch_job
from paramserver.wire.errors import RequestError
from paramserver.wire.security.backup_key import add_key
from paramserver.wire.versions import FORMAT_FILE, MARKER_FILE, STATE_FORMAT, check_folder, describe_version, writer
from tests.formats import samples
from tests.formats.fixtures import MODELS, RUNS, SERVER, unchanged
from tests.support.command_line import run_cli
from tests.support.processes.cluster import Cluster

pytestmark = pytest.mark.usefixtures("project")

JOB = '[task]\nuse = "logistic_regression"\n[data]\nsource = "table.csv"\nlabel = "bought"\n[train]\nsteps = 2\n'
OLD = Path("old")


def other_version(source: Path, file: str, offset: int | None, target: Path = OLD) -> str:
    """Copy a fixture with another number, or without any; return what the refusal must say about it."""
    shutil.copytree(source, target)
    Path("job.toml").write_text(JOB, encoding="utf-8")
    fields = json.loads((target / file).read_bytes())
    known = f"format {fields['format']}" if fields.get("kind") == "model" else f"the formats 8, 12 and {STATE_FORMAT}"
    reads = f", but this version of paramserver reads only {known} and has changed nothing: use"
    if offset is None:
        (target / file).unlink()
        return f"{target} has no format number{reads}"
    fields |= {"format": fields["format"] + offset, "written_by": "7.8.9+0123456789"}
    (target / file).write_text(json.dumps(fields), encoding="utf-8")
    advice = "the version that wrote it (paramserver 7.8.9, commit 0123456789)"
    return f"{target} has format {fields['format']}{reads} {advice}"


def old_run(offset: int | None = -1, target: Path = OLD) -> str:
    return other_version(RUNS.folder / "unfinished", FORMAT_FILE, offset, target)


@pytest.mark.parametrize("offset", [-1, 1, None])
@pytest.mark.parametrize("source", [MODELS.folder / "hashed", RUNS.folder / "finished"], ids=["model", "run"])
@pytest.mark.parametrize(
    "use",
    [
        pytest.param(lambda: ps.load(OLD), id="load"),
        pytest.param(lambda: ps.train("logistic_regression", "table.csv", start=str(OLD), workers=0), id="start"),
        pytest.param(lambda: samples.train(OLD), id="run"),
        pytest.param(lambda: ps.load(MODELS.folder / "hashed").save(OLD), id="save"),
    ],
)
def test_python_refuses_a_model_or_a_run(use: Callable[[], object], source: Path, offset: int | None) -> None:
    sentence = other_version(source, FORMAT_FILE, offset)
    with unchanged(OLD), pytest.raises(RequestError, match=re.escape(sentence)):
        use()


@pytest.mark.parametrize(
    "command",
    [
        "predict old new.csv",
        "evaluate old table.csv",
        "train job.toml --run old",
        "train job.toml --run old --server 127.0.0.1:1 --detach",
        "launch --run old job.toml",
        "launch --run old program/fit.py",
    ],
)
def test_a_command_refuses_a_run(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    sentence = old_run()
    with unchanged(OLD):
        assert run_cli(*command.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert sentence in line


def test_a_plot_refuses_a_run() -> None:
    plot = pytest.importorskip("paramserver.lab.plot")
    sentence = old_run()
    with unchanged(OLD), pytest.raises(RequestError, match=re.escape(sentence)):
        plot.read_without_model(OLD)


@pytest.mark.parametrize("rank", [0, 1])
def test_a_rank_refuses_a_run_without_recording_its_failure_there(rank: int) -> None:
    sentence = old_run()
    with unchanged(OLD), pytest.raises(RequestError, match=re.escape(sentence)):
        launch_job(Launch(OLD, Group(rank=rank, world_size=2)), samples.table_job(), Path.cwd(), None)


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("train job.toml --workers 0", "20200101-000000-logistic_regression"),
        ("launch --processes 1 job.toml", "job"),
        ("launch --processes 1 fails.py", "fails"),
    ],
)
@pytest.mark.ci
def test_a_default_directory_of_another_version_is_skipped(command: str, name: str) -> None:
    old_run(None, Path("runs", name))
    Path("fails.py").write_text("import paramserver\nraise SystemExit(7)\n", encoding="utf-8")
    with unchanged(Path("runs", name)):
        assert run_cli(*command.split()) == (7 if name == "fails" else 0)
    (new,) = Path("runs").glob(f"*/{FORMAT_FILE}")
    assert json.loads(new.read_bytes()) == {"kind": "run", "format": STATE_FORMAT, "written_by": writer()}


def test_a_folder_without_a_model_or_a_run_is_not_another_version() -> None:
    Path("runs/other/files-0123").mkdir(parents=True)
    check_folder(Path("runs/other"))
    check_folder(Path("runs/missing"))


def test_a_saved_model_does_not_depend_on_the_format_of_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("paramserver.wire.versions.STATE_FORMAT", STATE_FORMAT + 1)
    assert ps.load(MODELS.folder / "hashed").classes.tolist() == ["no", "yes"]


@pytest.mark.parametrize("offset", [-1, 1])
def test_a_server_refuses_a_backup_and_leaves_its_key_there(cluster: Cluster, offset: int) -> None:
    sentence = other_version(SERVER.folder / "state", MARKER_FILE, offset)
    add_key(OLD)
    with unchanged(OLD):
        status, output = cluster.run("server", "--listen", "127.0.0.1:0", "--state", str(OLD))
    assert status == 2
    (line,) = output.splitlines()
    assert sentence in line


@pytest.mark.parametrize("use", [StateDirectory, keep_only_snapshots])
def test_a_state_directory_is_neither_opened_nor_cleaned(use: Callable[[Path], object]) -> None:
    sentence = other_version(SERVER.folder / "state", MARKER_FILE, -1)
    with unchanged(OLD), pytest.raises(RequestError, match=re.escape(sentence)):
        use(OLD)


def test_a_cache_entry_of_another_format_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[Path] = []
    cache.entry("formats", None, made.append)
    monkeypatch.setattr(cache, "CACHE_FORMAT", 0)
    cache.entry("formats", None, made.append)
    assert len(made) == 2


def test_models_runs_and_state_name_the_build_that_the_command_prints() -> None:
    version, build = writer().split("+")
    assert version == ps.__version__
    assert re.fullmatch(r"(code\.)?[0-9a-f]{10}", build)
    assert f" {build[-10:]}" in describe_version()
    samples.train(Path("run")).save("model")
    for file in (Path("model", FORMAT_FILE), Path("run", FORMAT_FILE), Path("run/state", MARKER_FILE)):
        assert json.loads(file.read_bytes())["written_by"] == writer()
    with safe_open(max(Path("run/state").glob("*.safetensors")), "numpy") as snapshot:
        assert snapshot.metadata()["written_by"] == writer()


def test_a_model_of_a_later_version_loads_unless_it_has_a_new_setting() -> None:
    other_version(MODELS.folder / "hashed", FORMAT_FILE, 0)
    ps.load(OLD)
    job = json.loads((OLD / "job.json").read_bytes())
    job["train"]["added_later"] = 1
    (OLD / "job.json").write_text(json.dumps(job), encoding="utf-8")
    with pytest.raises(RequestError, match=r"(?s)added_later.*paramserver 7\.8\.9"):
        ps.load(OLD)


def test_a_refusal_repeats_only_what_looks_like_a_version() -> None:
    OLD.mkdir()
    (OLD / FORMAT_FILE).write_text(json.dumps({"format": 0, "written_by": "1\x1b[2J"}), encoding="utf-8")
    with pytest.raises(RequestError, match="use the version that wrote it, or train"):
        ps.load(OLD)
