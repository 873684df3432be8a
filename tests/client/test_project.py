"""Which files travel with a job, and which returned files the client accepts."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.client import project
from paramserver.client.project import with_project
from paramserver.client.script import fetch_results
from paramserver.models.files.archive import unpack
from paramserver.server.jobs.durability.continuation import continued_snapshot
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import ProtocolError, RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.security.named_keys import new_holder, new_named_key
from tests.support.projects import FILES, job_in, write
from tests.support.security.archives import HOSTILE, archive_of

CODE = {"model.py", "lib/layers.py"}


def sent(job: Job) -> set[str]:
    return {*unpack(archive).files} if (archive := with_project(job).archive) else set()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    write(tmp_path / "project", FILES)
    return tmp_path / "project"


def test_secrets_environments_runs_and_large_files_stay(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = ".env .git/config env/pyvenv.cfg runs/a/x lib/__pycache__/x.pyc key lab.key mine"
    names += " state/server.json state/address"
    write(folder, dict.fromkeys(names.split(), "") | {"big.bin": "x" * (10**7 + 1), "../secret": ""})
    (folder / "link").symlink_to(folder / "../secret")
    monkeypatch.setenv("PARAMSERVER_KEY_FILE", str(folder / "mine"))
    archive = unpack(with_project(job_in(folder)).archive)
    assert archive.files.keys() == FILES.keys()
    assert archive.stayed["big.bin"] == "it is larger than 10 MB"


@pytest.mark.parametrize("source", ["day", "day/*.csv"])
def test_the_parts_of_a_table_are_sent_only_if_they_are_small_together(folder: Path, source: str) -> None:
    parts = {"day/0.csv", "day/1.csv"}
    write(folder, dict.fromkeys(parts, "x,y"))
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": source}}).in_folder(folder)
    assert sent(job) == parts
    os.truncate(folder / "day/0.csv", project.MAX_FILE_BYTES)
    assert sent(job) == set()


@pytest.mark.parametrize("has_git", [False, True])
def test_ignored_files_stay_unless_the_job_imports_them(folder: Path, has_git: bool) -> None:
    if has_git and not shutil.which("git"):
        pytest.skip("Git is not installed")
    rules = {".gitignore": "# notes\n*.csv\n!keep.csv\n/out/\nlib\n**/tmp\n", "settings/.gitignore": "local.*"}
    ignored = dict.fromkeys(["a/b.csv", "out/x", "lib/other.py", "tmp/x", "a/tmp", "settings/local.yaml"], "")
    kept = dict.fromkeys(["a/keep.csv", "a/out/x", "local.yaml"], "")
    write(folder, rules | ignored | kept)
    if has_git:
        subprocess.run(["git", "init", "--quiet"], cwd=folder, check=True)
        write(folder, {".git/info/exclude": "private", "private": ""})
    assert sent(job_in(folder)) == {*kept, *CODE, "settings/net.yaml"}
    assert sent(job_in(folder, "linear_regression")) == set()


@pytest.mark.skipif(not shutil.which("git"), reason="Git is not installed")
@pytest.mark.parametrize(
    ("top", "nested"),
    [
        ("a/*.txt", ""),
        ("*.txt\n!a", "!b/"),
        ("b", "!b"),
        ("a/**\n!a/x.txt", ""),
        ("a/\n!a/x.txt", "!x.txt"),
        ("*\n!*/\n!*.txt", "/x.*"),
        ("**/b/*.txt\nc/  ", ""),
        ("!\nc\\\n[\n#c\n c\n[w-y].tx?", "!b/**"),
        ("\\#c", "*/"),
    ],
)
def test_ignore_files_mean_the_same_without_git(folder: Path, top: str, nested: str) -> None:
    names = {prefix + name for prefix in ("", "a/", "b/", "a/b/", "a/b/a/") for name in ("x.txt", "c", "#c")}
    write(folder, dict.fromkeys(names, "") | {".gitignore": top, "a/.gitignore": nested})
    ignored = names - sent(job_in(folder))
    subprocess.run(["git", "init", "--quiet"], cwd=folder, check=True)
    command = ["git", "-c", "core.excludesFile=", "check-ignore", *names]
    assert ignored == {*subprocess.check_output(command, cwd=folder, text=True).splitlines()}


def test_a_built_in_model_takes_only_its_data(folder: Path) -> None:
    assert sent(job_in(folder, "linear_regression")) == {"rows.csv"}
    assert sent(job_in(folder, "linear_regression", data={"source": "./settings"})) == {"settings/net.yaml"}
    assert not with_project(job_in(folder, "linear_regression", data={"source": "builtin:linear"})).project


@pytest.mark.parametrize(
    "sections",
    [{"data": {"source": "rows.csv", "sites": 2}}, {"privacy": {"noise": 1.0, "clip": 1.0}}],
    ids=["sites", "privacy"],
)
def test_private_rows_are_never_sent(folder: Path, sections: dict[str, Any]) -> None:
    assert sent(job_in(folder, **sections)) == CODE


def test_the_home_directory_is_not_sent(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(folder))
    assert sent(job_in(folder)) == {*CODE, "rows.csv"}


def test_a_folder_that_is_too_large_refuses_a_script_but_not_a_job_file(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(project, "MAX_PROJECT_BYTES", 10**6)
    write(folder, {f"images/{number}": "x" * 400_000 for number in range(3)})
    assert sent(job_in(folder)) == {*CODE, "rows.csv"}
    with pytest.raises(RequestError, match=r"limit is 1 MB .* parts are images/ \(1.2 MB in 3 files\).*\.gitignore"):
        with_project(job_in(folder, "model.py", script={}))


def test_the_user_is_told_of_code_outside_the_folder(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    write(folder, {"../shared.py": ""})
    assert not sent(job_in(folder, "../shared.py:Net"))
    assert "shared.py is hidden or outside" in caplog.text


def test_other_files_do_not_make_another_job(folder: Path) -> None:
    before = with_project(job_in(folder))
    write(folder, {"notes.txt": ""})
    after = with_project(job_in(folder))
    assert (after == before, after.project == before.project) == (True, False)
    assert continued_snapshot(Snapshot.first("job", before), after).job.project == after.project


@pytest.mark.parametrize("name", ["model.py", "lib/NumPy.PY", "job.toml", "Makefile", "HEAD", "compose.override.yml"])
def test_a_worker_cannot_return_code(folder: Path, name: str) -> None:
    client: Any = SimpleNamespace(files=lambda *_, **__: archive_of("best.pt", name))
    with pytest.raises(ProtocolError, match="could be code or a key"):
        fetch_results(client, "job", folder)
    assert not (folder / "best.pt").exists()


def returning(data: bytes) -> Any:
    return SimpleNamespace(files=lambda *_, **__: data, address="server")


@pytest.mark.parametrize("fault", HOSTILE)
def test_a_hostile_archive_writes_nothing(tmp_path: Path, fault: str) -> None:
    with pytest.raises(ProtocolError, match="is refused"):
        fetch_results(returning(HOSTILE[fault]()), "job", tmp_path / "out")
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize("name", ["env/bin/activate", "state/keys.json", "tool", "lab.pem", "rows.csv"])
def test_a_worker_cannot_replace_programs_keys_states_or_large_data(folder: Path, name: str) -> None:
    write(
        folder,
        dict.fromkeys(["env/pyvenv.cfg", "state/server.json", "state/address", "lab.pem"], "") | {"tool": "#!sh"},
    )
    os.truncate(folder / "rows.csv", project.MAX_PROJECT_BYTES + 1)
    with pytest.raises(RequestError, match=f"{name} .* Fetch them with"):
        fetch_results(returning(archive_of("best.pt", name)), "job", folder)
    assert not (folder / "best.pt").exists()


@pytest.mark.parametrize(
    "text", ["{named}\n", "token: {own}", "{other}\n", "{other} 2026-12-28\n", "export PARAMSERVER_KEY='{other}'\nmake"]
)
def test_a_key_under_any_name_is_neither_sent_nor_replaced(
    folder: Path, monkeypatch: pytest.MonkeyPatch, text: str
) -> None:
    monkeypatch.setenv("PARAMSERVER_KEY", own := secrets.token_urlsafe(32))
    named = new_named_key(os.urandom(32), new_holder("bob", "admin", 1))
    write(folder, {"notes": text.format(named=named, own=own, other=secrets.token_urlsafe(32))})
    assert sent(job_in(folder)) == FILES.keys()
    with pytest.raises(RequestError, match="notes would replace a key"):
        fetch_results(returning(archive_of("notes")), "job", folder)
    write(folder, {"lib/layers.py": f"KEY = {own!r}"})
    with pytest.raises(RequestError, match=r"lib/layers\.py contains a key"):
        sent(job_in(folder))


def test_a_name_with_the_length_of_a_key_is_sent(folder: Path) -> None:
    write(folder, {"latest": "ResNet50_lr0001_batch256_seed42_epoch_00010"})
    assert "latest" in sent(job_in(folder))


@pytest.mark.parametrize("name", ["key.old", "secret.OLD", "key.old/x", "address.key/x"])
def test_a_worker_cannot_take_a_place_in_which_keys_are_looked_for(folder: Path, name: str) -> None:
    with pytest.raises(ProtocolError, match="could be code or a key"):
        fetch_results(returning(archive_of(name)), "job", folder)


def test_a_returned_file_is_not_executable_and_replaces_a_link_instead_of_its_target(folder: Path) -> None:
    (folder / "best.pt").symlink_to("model.py")
    (file,) = fetch_results(returning(archive_of("best.pt", mode=0o6777)), "job", folder)
    assert not file.lstat().st_mode & 0o7111
    assert (folder / "model.py").read_text() == FILES["model.py"]
