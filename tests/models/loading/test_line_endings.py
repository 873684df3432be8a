"""A checkout with CRLF has the same code and the same data as one with LF."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.models.loading.file_versions import MAX_FULL_HASH_BYTES, check_code, check_source, with_versions
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError, ModelError
from paramserver.wire.job.schema import Job


def checkouts(folder: Path, source: str, files: dict[str, bytes]) -> tuple[Job, Access, Access]:
    """Return a job that was submitted from a checkout with LF, that checkout, and one with CRLF."""
    for system, ending in (("linux", b"\n"), ("windows", b"\r\n")):
        (folder / system).mkdir()
        for name, content in files.items():
            (folder / system / name).write_bytes(content.replace(b"\n", ending))
    linux, windows = Access.unrestricted(folder / "linux"), Access.unrestricted(folder / "windows")
    job = Job.from_dict({"task": {"use": "net.py:Net"}, "data": {"source": source}})
    return with_versions(job, linux), linux, windows


def test_code_with_crlf_is_the_same_code(tmp_path: Path) -> None:
    job, _, windows = checkouts(tmp_path, "builtin:digits", {"net.py": b"import layers\n", "layers.py": b"a = 1\n"})
    check_code(job, "net.py:Net", windows)
    (windows.base / "layers.py").write_bytes(b"a = 2\r\n")
    with pytest.raises(ModelError, match=r"layers\.py is not the file that was submitted"):
        check_code(job, "net.py:Net", windows)


@pytest.mark.parametrize(
    ("name", "label", "content"),
    [("a.csv", "y", b'y,x,town\n1,2,"Bonn, West"\n0,3,Ulm\n'), ("a.svm", "", b"1 1:2 2:4\n0 1:3\n")],
)
def test_a_small_table_with_crlf_is_the_same_data(tmp_path: Path, name: str, label: str, content: bytes) -> None:
    job, linux, windows = checkouts(tmp_path, name, {name: content})
    assert check_source(job, windows, known=job.versions[name]) == job.versions[name]
    here, there = (open_source(name, label, access) for access in (linux, windows))
    for ours, theirs in zip(here.read(0, 2), there.read(0, 2), strict=True):
        np.testing.assert_array_equal(
            *(each.toarray() if hasattr(each, "toarray") else each for each in (ours, theirs))
        )


@pytest.mark.parametrize(
    "content", [b'y,note\n1,"two\nlines"\n', b"1,2\n" * (MAX_FULL_HASH_BYTES // 4)], ids=["cell", "large"]
)
def test_other_tables_with_crlf_are_refused_for_their_line_endings(tmp_path: Path, content: bytes) -> None:
    job, _, windows = checkouts(tmp_path, "a.csv", {"a.csv": content})
    with pytest.raises(DataError, match=r"not the data that was submitted.*line endings"):
        check_source(job, windows, known="")
    with pytest.raises(DataError, match=r"differs from the data of the other workers.*line endings"):
        check_source(job.model_copy(update={"versions": {}}), windows, known=job.versions["a.csv"])


def test_a_binary_file_with_crlf_is_different_data(tmp_path: Path) -> None:
    job, _, windows = checkouts(tmp_path, "a.npy", {"a.npy": b"\0\n"})
    with pytest.raises(DataError, match=r"the version that is here$"):
        check_source(job, windows, known="")
