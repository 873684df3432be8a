import numpy as np
import pandas as pd
import pytest

import paramserver as ps
from paramserver.models.files import data_file
from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError
from tests.support.cells import cells


@pytest.fixture
def parts(tmp_path):
    folder = tmp_path / "parts"
    folder.mkdir()
    (folder / "_SUCCESS").touch()
    (folder / "part-0.csv").write_text("a,b,y\n1,2,3\n4,5,6\n")
    (folder / "part-1.csv").write_text("y,a,b\n9,7,8\n")
    (folder / "part-2.csv").write_text("a,b,y\n10,11,12\n13,14,15\n")
    return folder


@pytest.mark.parametrize("name", ["parts", "parts/*.csv", "p*s/part-?.csv"])
def test_a_folder_or_a_pattern_is_one_table(parts, name):
    source = open_source(name, access=Access.unrestricted(parts.parent))
    assert (source.rows, source.columns, source.label) == (5, ("a", "b"), "y")
    table = np.arange(1, 16).reshape(5, 3)
    for start in range(5):
        for stop in range(start + 1, 6):
            np.testing.assert_array_equal(np.column_stack(source.read(start, stop)), table[start:stop])


def test_a_folder_of_other_files_is_refused(parts):
    (parts / "test.csv").write_text("a,b,y\n1,2,3\n")
    with pytest.raises(
        DataError, match=r"not numbered parts of one data set: part-0\.csv.*a pattern such as .*parts/\*\.csv"
    ):
        open_source("parts", access=Access.unrestricted(parts.parent))


def test_the_advised_pattern_loses_no_file(parts):
    (parts / "march").mkdir()
    (parts / "march/part-0.csv").write_text("a,b,y\n1,2,3\n")
    (parts / "april.tsv").write_text("a\tb\ty\n1\t2\t3\n")
    with pytest.raises(DataError, match="not numbered parts") as error:
        open_source(str(parts))
    assert open_source(str(error.value).rpartition(" such as ")[2]).rows == 7


def write_parquet(folder, names):
    folder.mkdir()
    for name in names:
        pd.DataFrame({"x": np.arange(10.0), "y": np.arange(10.0)}).to_parquet(folder / f"{name}.parquet")
    return str(folder)


def test_a_stray_parquet_file_is_named_among_many_parts(tmp_path):
    folder = write_parquet(tmp_path / "data", [*(f"part-{number}" for number in range(8)), "test"])
    source = open_source(folder)
    (note,) = source.notes
    assert source.rows == 90
    assert "part-3.parquet, test.parquet and 4 more" in note
    assert not open_source(f"{folder}/*").notes


@pytest.mark.parametrize(("is_large", "workers"), [(False, 0), (True, 0), (False, 2)])
def test_the_user_is_warned_of_parquet_files_with_unlike_names(tmp_path, monkeypatch, caplog, is_large, workers):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    if is_large:
        monkeypatch.setattr(data_file, "LARGE_BYTES", 1)
    # A warning is logged once in a process, so each test needs other names.
    uses = "source", "validation", "test", "new"
    folders = {use: write_parquet(tmp_path / f"{use}-{is_large}-{workers}", ["jan", "feb"]) for use in uses}
    held_out = {"validation": folders["validation"], "test": folders["test"]}
    result = ps.train("linear_regression", folders["source"], workers=workers, run=False, **held_out)
    assert result.data.rows == len(result.predict(folders["new"])) == 20
    assert any(note.startswith("source-") and "feb.parquet, jan.parquet" in note for note in result.data.notes)
    for use in uses:
        assert f"{use}-{is_large}-{workers}: all files of this folder are read together" in caplog.text


def test_an_empty_folder_that_a_pattern_matches_is_named(parts):
    (parts / "part-3.csv").mkdir()
    (parts / "part-3.csv/_SUCCESS").touch()
    assert open_source(f"{parts}/*.csv").notes == ("*.csv: part-3.csv/ is empty. Check that no rows are missing",)


def test_partitions_inside_a_matching_folder_become_columns(tmp_path):
    for month, day in ((1, 5), (2, 7)):
        (tmp_path / f"2026-0{month}/day={day}").mkdir(parents=True)
        (tmp_path / f"2026-0{month}/day={day}/part-0.csv").write_text(f"a,y\n0.5,{month}\n")
    assert cells(open_source(f"{tmp_path}/2026-*")) == ([[0.5, 0.5], [5, 7]], [1, 2])


def test_incompatible_parts_are_refused(parts):
    (parts / "part-3.csv").write_text("a,c,y\n1,2,3\n")
    with pytest.raises(DataError, match=r"part-3\.csv: column 'b' is missing, which .*part-0\.csv has"):
        open_source("parts", access=Access.unrestricted(parts.parent))
    with pytest.raises(DataError, match="no such data file"):
        open_source("parts/*.txt", access=Access.unrestricted(parts.parent))
    (parts / "data.npy").touch()
    with pytest.raises(DataError):
        open_source("parts/*", access=Access.unrestricted(parts.parent))


def test_no_part_is_skipped_silently(parts):
    (parts / "part-3.csv").symlink_to(parts / "gone.csv")
    for source in ("parts", "parts/*.csv"):
        with pytest.raises(DataError, match=r"part-3\.csv: a broken link"):
            open_source(source, access=Access.unrestricted(parts.parent))


def test_partition_folders_become_columns_of_csv_files_too(tmp_path):
    for day, town in ((1, "Graz"), (2, "Oslo")):
        (tmp_path / f"parts/day={day}/town={town}").mkdir(parents=True)
        (tmp_path / f"parts/day={day}/town={town}/part-0.csv").write_text(f"a,y\n{day}.5,{day}\n")
    source = open_source("parts", "y", Access.unrestricted(tmp_path))
    assert source.columns == ("a", "day", "town")
    assert cells(source) == ([[1.5, 2.5], [1, 2], ["Graz", "Oslo"]], [1, 2])
