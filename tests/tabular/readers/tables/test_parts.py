import numpy as np
import pytest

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
        DataError, match=r"not numbered parts of one table: part-0\.csv.*a pattern such as .*parts/\*\.csv"
    ):
        open_source("parts", access=Access.unrestricted(parts.parent))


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
