from pathlib import Path

import numpy as np
import pytest
from pyarrow import fs

from paramserver.models.files import locations
from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError


@pytest.fixture
def bucket(tmp_path, monkeypatch):
    """Map `s3://bucket/…` to a local folder."""
    folder = tmp_path / "remote" / "bucket"
    (folder / "parts").mkdir(parents=True)
    (folder / "train.csv").write_text("a,y\n1,2\n")
    for part in range(3):
        (folder / "parts" / f"part-{part}.csv").write_text(f"a,y\n{part},{part + 1}\n")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    system = fs.SubTreeFileSystem(str(tmp_path / "remote"), fs.LocalFileSystem())
    monkeypatch.setattr(locations, "file_system", lambda url: (system, url.removeprefix("s3://")))
    return folder


@pytest.mark.parametrize(
    ("url", "labels"),
    [("train.csv", [2]), ("parts", [1, 2, 3]), ("parts/*.csv", [1, 2, 3]), ("parts/part-[12].csv", [2, 3])],
)
def test_files_folders_and_patterns_are_read_from_a_url(bucket, url, labels):
    source = open_source(f"s3://{bucket.name}/{url}", access=Access.unrestricted())
    assert source.read(0, source.rows)[1].tolist() == labels


def test_a_file_of_arrays_is_downloaded_once_until_it_changes(bucket, monkeypatch):
    np.save(bucket / "train.npy", np.ones((1, 2)))
    copies, original = [], fs.copy_files
    monkeypatch.setattr(fs, "copy_files", lambda *files, **how: [copies.append(files), original(*files, **how)])
    for _ in range(2):
        assert open_source("s3://bucket/train.npy", access=Access.unrestricted()).rows == 1
    assert len(copies) == 1
    np.save(bucket / "train.npy", np.ones((2, 2)))
    assert open_source("s3://bucket/train.npy", access=Access.unrestricted()).rows == 2


@pytest.mark.usefixtures("bucket")
def test_an_allowed_url_is_read_by_a_restricted_worker(tmp_path):
    access = Access(tmp_path / "work", folders=(Path("s3://bucket"),))
    assert open_source("s3://bucket/parts", access=access).rows == 3


@pytest.mark.usefixtures("bucket")
def test_a_missing_file_is_named():
    with pytest.raises(DataError, match=r"s3://bucket/gone\.csv: no such data file"):
        open_source("s3://bucket/gone.csv", access=Access.unrestricted())


def test_unsupported_urls_must_be_downloaded_first():
    with pytest.raises(DataError, match=r"the URL cannot be read.*Download the data first"):
        open_source("https://data.example/train.csv", access=Access.unrestricted())
