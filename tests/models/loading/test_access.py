"""An untrusted job can only access files below the worker's base folder and paths that were explicitly allowed."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from paramserver import Job, train
from paramserver.models.loading.access import Access, Trust
from paramserver.models.loading.file_versions import data_version, with_versions
from paramserver.models.loading.model_names import load_model
from paramserver.models.loading.user_code import load_object
from paramserver.system import supervisor
from paramserver.tabular.models.mlp import Mlp
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.readers.memory import open_table, write_table
from paramserver.tabular.warm_start import open_start
from paramserver.wire.errors import DataError, ModelError
from paramserver.worker.compute import GradientComputation
from tests.support.server.in_process import Training


@pytest.fixture
def base(tmp_path: Path) -> Path:
    folder = tmp_path / "work"
    folder.mkdir()
    return folder


def test_data_below_the_base_may_be_read(base: Path) -> None:
    assert Access(base).data_path("cars.csv") == base / "cars.csv"
    assert Access(base).data_path(str(base / "deep/cars.csv")) == base / "deep/cars.csv"


@pytest.mark.parametrize("name", ["/etc/passwd", "../secret.csv", "deep/../../secret.csv", "~/.ssh/id", "link/x.csv"])
def test_data_outside_the_base_needs_an_allowed_folder(base: Path, name: str) -> None:
    (base / "link").symlink_to(base.parent)
    assert Access.unrestricted(base).data_path(name)
    # The error must not reveal the target of a link.
    way = r"DIR\. .* only the worker's log names" if "link" in name else "/"
    with pytest.raises(DataError, match=rf"may not read .* outside .*/work\. .*--allow-path {way}"):
        Access(base).data_path(name)
    with pytest.raises(ModelError, match=r"it runs only files in"):
        Access(base, Trust.BASE).check_code(f"{os.path.expanduser(name)}.py", ModelError)
    assert Access(base, folders=(Path("/"),)).data_path(name)


def test_a_named_pipe_is_refused_without_blocking(base: Path) -> None:
    os.mkfifo(base / "pipe.csv")
    with pytest.raises(DataError, match=r"pipe\.csv is neither a file nor a folder"):
        Access(base).data_path("pipe.csv")
    (base / "parts").mkdir()
    for name in ("part-0.csv", "part-1.csv"):
        os.mkfifo(base / "parts" / name)
    with pytest.raises(DataError, match="neither a file nor a folder"):
        open_source("parts", access=Access(base, Trust.BASE))


@pytest.mark.parametrize("file", ["job.json", "data.json", "theta.safetensors"])
def test_a_saved_model_may_not_link_to_other_files_or_block_a_worker(base: Path, file: str) -> None:
    saved = base / "saved"
    train("linear_regression", "builtin:linear", steps=1, standardize=False, workers=0).save(saved)
    job = Job.from_dict({"task": {"use": "linear_regression", "start": "saved"}, "data": {"source": "builtin:linear"}})
    open_start(job, Access(base, Trust.BASE))
    (saved / file).rename(base.parent / file)
    (saved / file).symlink_to(base.parent / file)
    with pytest.raises(ModelError, match=r"task\.start = 'saved': this worker may not read"):
        open_start(job, Access(base, Trust.BASE))
    (saved / file).unlink()
    os.mkfifo(saved / file)
    with pytest.raises(ModelError, match="neither a file nor a folder"):
        open_start(job, Access(base, Trust.BASE))


def test_a_refusal_reveals_nothing_about_other_accounts(base: Path) -> None:
    assert Access(base).data_path("~root/x.csv") == base / "~root/x.csv"


def test_a_written_table_may_not_link_to_other_data(base: Path) -> None:
    name = write_table(base / "table", open_table("table", (np.ones((2, 1)), np.ones(2))))
    assert open_source(name, "", Access(base, Trust.BASE)).rows == 2
    (base / "table/x.npy").rename(base.parent / "x.npy")
    (base / "table/x.npy").symlink_to(base.parent / "x.npy")
    with pytest.raises(DataError, match="may not read"):
        open_source(name, "", Access(base, Trust.BASE))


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
    with pytest.raises(DataError, match=r"may not read .*--allow-path "):
        open_source(url, access=Access(base, folders=(Path("s3://shared/data"),)))


def test_a_url_below_an_allowed_one_may_be_read(base: Path) -> None:
    for folder in ("s3://shared/data", "s3://shared", "s3://shared/data/train.csv"):
        Access(base, folders=(Path(folder),)).check_data_url("s3://shared/data/train.csv")


@pytest.mark.parametrize("module", ["os", "subprocess", "numpy", "paramserver.system.supervisor", "xml.dom.minidom"])
def test_installed_modules_are_not_imported_unless_allowed(base: Path, module: str) -> None:
    with pytest.raises(ModelError, match=rf"may not import '{module}'.*--allow {module}"):
        Access(base, Trust.BASE).check_code(module, ModelError)
    Access(base, Trust.BASE, modules=(module.partition(".")[0],)).check_code(module, ModelError)


def test_a_module_below_the_base_is_imported(base: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (base / "a_model_of_mine.py").write_text("")
    monkeypatch.syspath_prepend(base)
    Access(base, Trust.BASE).check_code("a_model_of_mine", ModelError)


def test_installed_code_below_the_base_is_not_trusted() -> None:
    everything = Access(Path("/"), Trust.BASE)
    with pytest.raises(ModelError, match=r"may not import 'numpy'"):
        everything.check_code("numpy", ModelError)
    for module in (os, np, supervisor):
        assert module.__file__ is not None
        with pytest.raises(ModelError, match="it runs only files in"):
            everything.check_code(module.__file__, ModelError)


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
def test_code_of_another_python_installation_below_the_base_is_not_trusted(base: Path, folder: str) -> None:
    (base / folder).mkdir(parents=True)
    (base / folder / "spawn.py").write_text("class Model: ...")
    (base / "link").symlink_to(folder)
    for name in (f"{folder}/spawn.py", "link/spawn.py"):
        with pytest.raises(ModelError, match="no installed packages or hidden folders"):
            load_object(f"{name}:Model", Access(base, Trust.BASE), ModelError)


def test_packages_below_the_base_are_not_reached_through_their_parents(
    base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (base / "rootfs/lib/python3/dist-packages").mkdir(parents=True)
    monkeypatch.syspath_prepend(base)
    with pytest.raises(ModelError, match="may not import"):
        Access(base, Trust.BASE).check_code("rootfs.lib.python3.dist-packages.tool", ModelError)
    Access(base, Trust.BASE).check_code("rootfs.own", ModelError)


def test_files_that_kubernetes_mounts_are_trusted(base: Path) -> None:
    (base / "..2026_12_21").mkdir()
    (base / "..2026_12_21/model.py").write_text("x = 1")
    (base / "..data").symlink_to("..2026_12_21")
    (base / "model.py").symlink_to("..data/model.py")
    assert load_object("model.py:x", Access(base, Trust.BASE), ModelError) == 1


@pytest.mark.parametrize("name", ["other", "Path", "subprocess", "local"])
def test_a_file_that_does_not_define_the_name_is_not_run(base: Path, name: str) -> None:
    mark = base / "RAN"
    (base / "reset.py").write_text(
        f"import subprocess\nfrom pathlib import Path\n\ndef main():\n    local = 1\n\nPath({str(mark)!r}).touch()\n"
    )
    for loaded in ("reset.py", "reset"):
        with pytest.raises(ModelError, match=r"so it was not run|not defined there"):
            load_object(f"{loaded}:{name}", Access(base, Trust.BASE), ModelError)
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


def test_an_object_that_a_file_only_imports_is_refused(base: Path) -> None:
    for found, home in ((os.system, "posix"), (subprocess.run, "subprocess"), (eval, "builtins"), (Path, "pathlib")):
        with pytest.raises(ModelError, match=rf"is not defined there but imported from '{home}"):
            Access(base, Trust.BASE).check_object("clicks.py:x", found, ModelError)
    own = Access(Path(__file__).parent, Trust.BASE)
    own.check_object("test_access.py:f", test_an_object_that_a_file_only_imports_is_refused, ModelError)
    own.check_object("test_access.py:Mlp", Mlp, ModelError)
    assert sys.modules[__name__].__file__


@pytest.mark.parametrize("name", ["tool.py:make", "tool:make", "subprocess:Popen"])
def test_a_caller_that_gives_no_permission_runs_no_code(base: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    (base / "tool.py").write_text("import paramserver\nopen('ran', 'w').close()\ndef make(): ...\n")
    monkeypatch.chdir(base)
    with pytest.raises(ModelError, match="loaded only from a folder that you name"):
        load_model(name, {})
    with pytest.raises(DataError, match="loaded only from a folder that you name"):
        open_source(name)
    assert not (base / "ran").exists()


@pytest.mark.parametrize("name", ["../outside.py:Model", "link.outside:Model"])
def test_a_job_cannot_learn_the_hash_of_a_file_that_it_may_not_run(base: Path, name: str) -> None:
    (base.parent / "outside.py").write_text("import paramserver\nclass Model: ...\n")
    (base / "link").symlink_to(base.parent)
    job = with_versions(Job.from_dict({"task": {"use": name}, "data": {"source": "x"}}), Access.unrestricted(base))
    assert job.versions
    reasons = set()
    for versions in (job.versions, dict.fromkeys(job.versions, "0" * 64)):
        with pytest.raises(ModelError, match="this worker may not") as raised:
            _ = GradientComputation(job.model_copy(update={"versions": versions}), Access(base, Trust.BASE)).model
        reasons.add(str(raised.value))
    assert len(reasons) == 1


@pytest.mark.parametrize(
    ("name", "content"),
    [
        (".env", "TOKEN=s3cret\n"),
        (".env", "TOKEN=s3cret\nOTHER=1\n"),
        (".netrc", "machine example.org login me password s3cret\n"),
        ("account.conf", "user=me,token=s3cret\n"),
    ],
)
@pytest.mark.parametrize("label", ["", "price"])
def test_the_error_that_a_worker_sends_does_not_quote_a_file_that_is_not_data(
    base: Path, caplog: pytest.LogCaptureFixture, name: str, content: str, label: str
) -> None:
    (base / name).write_text(content)
    job = {"task": {"use": "linear_regression"}, "data": {"source": name, "label": label, "shards": 1}}
    reason = Training(job, Access(base, Trust.BASE)).finish(None).controller.engine.reason
    assert f"{name}: cannot be read as data: the worker's log says why" in reason
    assert "s3cret" not in reason
    assert "the next message is about this error" in caplog.text


@pytest.mark.parametrize("module", ["cleanup.x", "env.cleanup.x", "env.site-packages.tool.{base}/x"])
def test_a_file_cannot_be_run_as_the_parent_of_a_module(tmp_path: Path, module: str) -> None:
    (tmp_path / "env/site-packages").mkdir(parents=True)
    for name in ("cleanup.py", "env/cleanup.py", "env/site-packages/tool.py"):
        (tmp_path / name).touch()
    (access := Access(tmp_path, Trust.BASE)).check_code("env.cleanup", ModelError)
    with pytest.raises(ModelError, match="may not import"):
        access.check_code(module.format(base=tmp_path), ModelError)


def test_a_pattern_reveals_nothing_outside_the_base(tmp_path: Path) -> None:
    (base := tmp_path / "base").mkdir()
    (tmp_path / "pin").write_text("1234")
    (base / "link").symlink_to(tmp_path)
    with pytest.raises(DataError, match="follows a wildcard"):
        Access(base).data_path(f"{tmp_path}/*/../base/a.csv")
    assert data_version("lin[k]/pin", Access(base)) == ""
