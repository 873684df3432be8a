"""A job from somebody else names nothing of a machine but what lies below the worker's base or was allowed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from paramserver import Job, train
from paramserver.client.local import process
from paramserver.data import open_source
from paramserver.data.memory import write_table
from paramserver.data.user.access import Access, data_path, restricted
from paramserver.data.user.user_code import load_object
from paramserver.wire.errors import DataError, ModelError
from paramserver.worker.models.builtin.mlp import Mlp
from paramserver.worker.models.warm_start import open_start


@pytest.fixture
def base(tmp_path: Path) -> Path:
    folder = tmp_path / "work"
    folder.mkdir()
    return folder


def test_data_below_the_base_may_be_read(base: Path) -> None:
    with restricted(Access(base)):
        assert data_path(base, "cars.csv") == base / "cars.csv"
        assert data_path(base, str(base / "deep/cars.csv")) == base / "deep/cars.csv"


@pytest.mark.parametrize("name", ["/etc/passwd", "../secret.csv", "deep/../../secret.csv", "~/.ssh/id", "link/x.csv"])
def test_other_data_may_not_unless_their_folder_is_allowed(base: Path, name: str) -> None:
    (base / "link").symlink_to(base.parent)
    assert data_path(base, name)
    with restricted(Access(base)):
        # What a link leads to is nobody's business but the owner's.
        way = r"DIR\. .* only the worker's log names" if "link" in name else "/"
        with pytest.raises(DataError, match=rf"may not read .* outside .*/work\. .*--allow-path {way}"):
            data_path(base, name)
        with pytest.raises(ModelError, match=r"it runs only files in"):
            Access(base).check_code_file(base / os.path.expanduser(name), ModelError)
    with restricted(Access(base, folders=(Path("/"),))):
        assert data_path(base, name)


def test_a_pipe_is_refused_before_anybody_waits_for_it(base: Path) -> None:
    os.mkfifo(base / "pipe.csv")
    with pytest.raises(DataError, match=r"pipe\.csv is neither a file nor a folder"):
        data_path(base, "pipe.csv")
    (base / "parts").mkdir()
    for name in ("part-0.csv", "part-1.csv"):
        os.mkfifo(base / "parts" / name)
    with pytest.raises(DataError, match="neither a file nor a folder"):
        open_source("parts", base=base)


@pytest.mark.parametrize("file", ["job.json", "data.json", "theta.safetensors"])
def test_a_saved_model_may_not_link_to_other_files_or_make_a_worker_wait(base: Path, file: str) -> None:
    saved = base / "saved"
    train("linear_regression", "builtin:linear", steps=1, standardize=False, workers=0).save(saved)
    job = Job.from_dict({"task": {"use": "linear_regression", "start": "saved"}, "data": {"source": "builtin:linear"}})
    with restricted(Access(base)):
        open_start(job, base)
        (saved / file).rename(base.parent / file)
        (saved / file).symlink_to(base.parent / file)
        with pytest.raises(ModelError, match=r"task\.start = 'saved': this worker may not read"):
            open_start(job, base)
    (saved / file).unlink()
    os.mkfifo(saved / file)
    with pytest.raises(ModelError, match="neither a file nor a folder"):
        open_start(job, base)


def test_a_refusal_tells_nothing_about_other_accounts(base: Path) -> None:
    with restricted(Access(base)):
        assert data_path(base, "~root/x.csv") == base / "~root/x.csv"


def test_a_written_table_may_not_link_to_other_data(base: Path) -> None:
    name = write_table(base, "table", (np.ones((2, 1)), np.ones(2)))
    with restricted(Access(base)):
        assert open_source(name).rows == 2
        (base / "table/x.npy").rename(base.parent / "x.npy")
        (base / "table/x.npy").symlink_to(base.parent / "x.npy")
        with pytest.raises(DataError, match="may not read"):
            open_source(name)


@pytest.mark.parametrize(
    "url",
    [
        "s3://mine/data/train.csv",
        "s3://other/train.csv",
        "s3://shared/data/../secret.csv",
        "s3://shared/data/train.csv?endpoint_override=10.0.0.1",
        "s3://key:secret@shared/data/train.csv",
        "file:///etc/passwd",
    ],
)
def test_no_url_may_be_read_unless_it_is_below_an_allowed_one(base: Path, url: str) -> None:
    with (
        restricted(Access(base, folders=(Path("s3://shared/data"),))),
        pytest.raises(DataError, match=r"may not read .*--allow-path "),
    ):
        open_source(url)


def test_a_url_below_an_allowed_one_may_be_read(base: Path) -> None:
    for folder in ("s3://shared/data", "s3://shared", "s3://shared/data/train.csv"):
        Access(base, folders=(Path(folder),)).check_data_url("s3://shared/data/train.csv")


@pytest.mark.parametrize("module", ["os", "subprocess", "numpy", "paramserver.client.local.process", "xml.dom.minidom"])
def test_installed_modules_are_not_imported_unless_allowed(base: Path, module: str) -> None:
    with pytest.raises(ModelError, match=rf"may not import '{module}'.*--allow {module}"):
        Access(base).check_module(module, ModelError)
    Access(base, modules=(module.partition(".")[0],)).check_module(module, ModelError)


def test_a_module_below_the_base_is_imported(base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (base / "a_model_of_mine.py").write_text("")
    monkeypatch.syspath_prepend(base)
    Access(base).check_module("a_model_of_mine", ModelError)


def test_installed_code_below_the_base_is_not_the_users_own() -> None:
    everything = Access(Path("/"))
    with pytest.raises(ModelError, match=r"may not import 'numpy'"):
        everything.check_module("numpy", ModelError)
    for module in (os, np, process):
        assert module.__file__ is not None
        with pytest.raises(ModelError, match="it runs only files in"):
            everything.check_code_file(Path(module.__file__), ModelError)


@pytest.mark.parametrize(
    "folder",
    [
        ".venv/lib/python3.11/site-packages",
        "miniconda3/lib/python3.11",
        "usr/lib/python3/dist-packages",
        "pypy/lib64/pypy3.10",
        "web/node_modules/tool",
        ".local/bin",
    ],
)
def test_code_of_another_python_below_the_base_is_not_the_owners(base: Path, folder: str) -> None:
    (base / folder).mkdir(parents=True)
    (base / folder / "spawn.py").write_text("class Model: ...")
    (base / "link").symlink_to(folder)
    for name in (f"{folder}/spawn.py", "link/spawn.py"):
        with restricted(Access(base)), pytest.raises(ModelError, match="no installed packages or hidden folders"):
            load_object(f"{name}:Model", base, ModelError)


def test_packages_below_the_base_are_not_reached_through_their_parents(
    base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (base / "rootfs/lib/python3/dist-packages").mkdir(parents=True)
    monkeypatch.syspath_prepend(base)
    with pytest.raises(ModelError, match="may not import"):
        Access(base).check_module("rootfs.lib.python3.dist-packages.tool", ModelError)
    Access(base).check_module("rootfs.own", ModelError)


def test_files_that_kubernetes_mounts_are_the_owners(base: Path) -> None:
    (base / "..2026_12_21").mkdir()
    (base / "..2026_12_21/model.py").write_text("x = 1")
    (base / "..data").symlink_to("..2026_12_21")
    (base / "model.py").symlink_to("..data/model.py")
    with restricted(Access(base)):
        assert load_object("model.py:x", base, ModelError) == 1


@pytest.mark.parametrize("name", ["other", "Path", "subprocess", "local"])
def test_a_file_that_does_not_define_the_name_is_not_run(base: Path, name: str) -> None:
    mark = base / "RAN"
    (base / "reset.py").write_text(
        f"import subprocess\nfrom pathlib import Path\n\ndef main():\n    local = 1\n\nPath({str(mark)!r}).touch()\n"
    )
    for loaded in ("reset.py", "reset"):
        with restricted(Access(base)), pytest.raises(ModelError, match=r"so it was not run|not defined there"):
            load_object(f"{loaded}:{name}", base, ModelError)
    assert not mark.exists()


def test_a_worker_warns_if_jobs_can_use_the_whole_home_folder(
    base: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("HOME", str(base))
    (base / "project").mkdir()
    Access(base / "project").warn_of_wide_base()
    assert not caplog.messages
    for folder in (base, base.parent, Path("/")):
        caplog.clear()
        Access(folder).warn_of_wide_base()
        assert "everyone who has the key can read" in caplog.text


def test_what_a_file_merely_imported_is_not_its_own(base: Path) -> None:
    for found, home in ((os.system, "posix"), (subprocess.run, "subprocess"), (eval, "builtins"), (Path, "pathlib")):
        with pytest.raises(ModelError, match=rf"is not defined there but imported from '{home}"):
            Access(base).check_object("clicks.py:x", found, ModelError)
    own = Access(Path(__file__).parent)
    own.check_object("test_access.py:f", test_what_a_file_merely_imported_is_not_its_own, ModelError)
    own.check_object("test_access.py:Mlp", Mlp, ModelError)
    assert sys.modules[__name__].__file__
