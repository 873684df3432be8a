"""Which files travel with a job."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from paramserver.client import project
from paramserver.client.project import pack_program, with_project
from paramserver.models.files.archive import unpack
from paramserver.server.jobs.durability.continuation import continued_snapshot
from paramserver.snapshots.snapshot import Snapshot
from paramserver.wire.errors import RequestError
from paramserver.wire.job.schema import Job
from paramserver.wire.security.named_keys import new_holder, new_named_key
from tests.support.projects import FILES, job_in, write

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
    assert unpack(pack_program(folder, ["model.py"])).files.keys() == FILES.keys()
    monkeypatch.setenv("HOME", str(folder))
    assert sent(job_in(folder)) == {*CODE, "rows.csv"}
    assert unpack(pack_program(folder, ["model.py"])).files.keys() == CODE


def test_a_folder_that_is_too_large_refuses_a_program_but_not_a_job_file(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(project, "MAX_PROJECT_BYTES", 10**6)
    write(folder, {f"images/{number}": "x" * 400_000 for number in range(3)})
    assert sent(job_in(folder)) == {*CODE, "rows.csv"}
    with pytest.raises(RequestError, match=r"limit is 1 MB .* parts are images/ \(1.2 MB in 3 files\).*\.gitignore"):
        pack_program(folder, ["model.py"])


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


@pytest.mark.parametrize("is_named", [False, True])
def test_only_the_users_own_key_is_recognised_in_a_file(
    folder: Path, monkeypatch: pytest.MonkeyPatch, is_named: bool
) -> None:
    def new_key() -> str:
        return new_named_key(os.urandom(32), new_holder("bob", "admin", 1)) if is_named else secrets.token_urlsafe(32)

    monkeypatch.setenv("PARAMSERVER_KEY", own := new_key())
    write(folder, {"notes": f"token: {own}", "sample": f"{new_key()}\n"})
    assert sent(job_in(folder)) == {*FILES, "sample"}
    write(folder, {"lib/layers.py": f"KEY = {own!r}"})
    with pytest.raises(RequestError, match=r"lib/layers\.py contains your key"):
        sent(job_in(folder))


def test_the_user_sees_which_files_are_sent(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    images = [f"images/{number}.png" for number in range(300)]
    write(folder, dict.fromkeys([*images, "kaggle.json", "runs/fit/model.pt"], ""))
    sent(job_in(folder))
    listed = "images/ (300 files), kaggle.json, lib/layers.py, model.py, rows.csv, settings/net.yaml"
    [message] = caplog.messages
    assert re.sub(r"\(\d\d(\.\d)? kB\)", "(SIZE)", message) == f"sending from {folder} (SIZE): {listed}"
