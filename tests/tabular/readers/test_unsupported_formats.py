"""A file of another format is refused, whatever its name. It is never read as a table of text."""

import gzip
import io
import pickle
import zipfile

import pytest

from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError


def zipped(name):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr(zipfile.ZipInfo(name), "a,y\n1,2\n")
    return content.getvalue()


CONTENTS = {
    "JSON lines": b'{"a": 1, "y": 2}\n{"a": 3, "y": 4}\n',
    "JSON lines of lists": b"[1, 2, 0]\n[3, 4, 1]\n",
    "JSON": b'[\n  {"a": 1, "y": 2}\n]',
    "JSON in one line": b'[{"a": 1, "y": 2}, {"a": 3, "y": 4}]',
    "HTML": b"\n<!DOCTYPE html>\n<html>",
    "Excel": zipped("[Content_Types].xml"),
    "zip": zipped("train.csv"),
    "pickle": pickle.dumps([1, 2], 4),
    "idx": b"\0\0\x08\x01\0\0\0\x02\x07\x03",
    "ARFF": b"@relation iris\n@attribute a numeric\n@attribute y {0,1}\n@data\n1,0\n2,1\n",
    "ARFF with a comment": b"% Iris, by Fisher, 1936\n@RELATION iris\n@attribute a numeric\n@data\n1,0\n2,1\n",
    "LIBFFM": b"1 0:1:1 1:3:0.5\n0 0:2:1 1:4:0.5\n",
    "Vowpal Wabbit": b"-1 |f width:0.6 depth:-2\n1 |f width:0.1 depth:3\n",
    "Vowpal Wabbit with a tag": b"1 2.0 'first| price:.23\n0 1.0 'second| price:.18\n",
    "Vowpal Wabbit with words": b"1 | 17 204\n-1 | 17 98\n",
    "Vowpal Wabbit with namespaces": b"1 |user 7 |item 3\n-1 |user 8 |item 3\n",
    "named features": b"1 width:0.6 depth:2\n0 width:0.1 depth:3\n",
    "several labels": b"1,2 3:1 4:1\n0,2 1:1 4:1\n",
    "fastText": b"__label__good a fine film\n__label__bad 2 hours too long\n",
    "Git LFS": b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n",
    "aligned columns": b"  0.80  -0.64  2.74\n -1.16   1.00 -2.82\n",
    "aligned columns of equal width": b"1.5  2.5  0\n3.5  4.5  1\n",
    "a title above the header": b"Sales of May\na,y\n1,2\n3,4\n",
}


@pytest.mark.parametrize("kind", CONTENTS)
@pytest.mark.parametrize("name", ["train", "train.csv.gz"])
def test_another_format_is_refused_with_the_way_on(tmp_path, name, kind):
    (tmp_path / name).write_bytes(gzip.compress(CONTENTS[kind]) if name.endswith(".gz") else CONTENTS[kind])
    with pytest.raises(DataError, match=rf"{name}(:1)?: cannot be read as data: .* formats are csv, .* the DataFrame"):
        open_source(str(tmp_path / name))


@pytest.mark.parametrize(
    "text",
    [
        "1 | 2 | 3\n",
        "1|red car|3\n",
        "1 | red car | 3\n",
        "2019 sales|net pay|y\n1|2|3\n",
        "1 | 12:30 | 3\n",
        "1,2024-12-31 12:30,3\n",
        '1 "red  car" 3\n',
        "[kg],[m],y\n1,2,3\n",
        "%,a,y\n1,2,3\n",
    ],
)
def test_tables_that_resemble_other_formats_are_read(tmp_path, text):
    (tmp_path / "train").write_text(text + text.splitlines()[-1])
    source = open_source(str(tmp_path / "train"))
    assert (source.features, source.read(0, 1)[1].tolist()) == (2, [3])
