"""A job names files with `/`, whichever system has written it."""

from __future__ import annotations

import pytest

from paramserver.wire.job.file_names import is_url, path_in_url
from paramserver.wire.job.schema import Job
from paramserver.wire.job.section import is_custom


def job_with(slash: str) -> dict[str, dict[str, str]]:
    data = {"source": f"C:{slash}x.npy", "label": f"a{slash}y.npy", "test": f"a{slash}t", "validation": f"a{slash}v"}
    return {
        "task": {"use": f"C:{slash}a{slash}net.py:Net", "start": f"runs{slash}first"},
        "data": data,
        "train": {"aggregate": f"a{slash}mine.py:Median"},
        "optimizer": {"name": f"a{slash}mine.py:Lion"},
    }


def test_backslashes_in_the_names_of_files_become_slashes() -> None:
    job = Job.from_dict(job_with("\\"))
    assert job.model_dump(exclude_unset=True) == job_with("/")
    assert job.task.name == "Net"


@pytest.mark.parametrize(("key", "name"), [("label", r"in\out"), ("source", r"/a\b.csv"), ("source", r"s3://a/b\c")])
def test_a_backslash_that_separates_no_folders_is_kept(key: str, name: str) -> None:
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "a.csv", key: name}})
    assert getattr(job.data, key) == name


def test_the_colon_of_a_drive_is_not_mistaken_for_code_or_a_url() -> None:
    assert all(map(is_custom, [r"C:\x\net.py:Net", "c:/net.py:Net", "m:Net"]))
    assert not any(map(is_custom, [r"C:\data.csv", "c:/data.csv"]))
    assert is_url("s3://bucket/a.csv")
    assert not is_url("C://a.csv")


def test_a_file_url_may_have_a_drive() -> None:
    urls = "file:///C:/a.csv", "file://C:/a.csv", "file:///c/a.csv"
    assert [*map(path_in_url, urls)] == ["C:/a.csv", "C:/a.csv", "/c/a.csv"]
