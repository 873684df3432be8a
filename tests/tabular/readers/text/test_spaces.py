import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.tabular.readers.text import csv_file, streams


@pytest.mark.parametrize("name", ["train.txt", "train.csv.gz"])
@pytest.mark.parametrize("style", ["%.18e", "%12.3f"])
@pytest.mark.parametrize("block", [500, 1 << 20])
def test_a_file_written_by_numpy_is_read_as_numpy_reads_it(tmp_path, monkeypatch, name, style, block):
    monkeypatch.setattr(streams, "BLOCK_BYTES", block // 7)
    monkeypatch.setattr(csv_file, "BLOCK_BYTES", block)
    np.savetxt(tmp_path / name, np.random.default_rng(0).normal(size=(50, 3)), style, header="a comment")
    source = open_source(name, access=Access.unrestricted(tmp_path))
    np.testing.assert_array_equal(np.column_stack(source.read(0, source.rows)), np.loadtxt(tmp_path / name))


def test_text_in_quotes_keeps_its_spaces(tmp_path):
    (tmp_path / "train").write_bytes(b'\xef\xbb\xbf  city   "net pay" \r\n"New  York" 1.5\r\n\r\n  Oslo \t 2\r\n')
    source = open_source("train", access=Access.unrestricted(tmp_path))
    assert (source.columns, source.label, source.categories) == (("city",), "net pay", {0: ["New  York", "Oslo"]})
    assert source.read(0, 2)[1].tolist() == [1.5, 2]
