import gzip
import io
import pickle
import zipfile

import pytest

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError


def zipped(name):
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr(zipfile.ZipInfo(name), "a,y\n1,2\n")
    return content.getvalue()


CONTENTS = {
    "JSON lines.*lines=True": b'{"a": 1, "y": 2}\n{"a": 3, "y": 4}\n',
    "JSON,.*read_json": b'[\n  {"a": 1, "y": 2}\n]',
    "HTML.*raw file": b"\n<!DOCTYPE html>\n<html>",
    "spreadsheet.*read_excel": zipped("[Content_Types].xml"),
    "zip archive.*unpack": zipped("train.csv"),
    "pickle.*trust": pickle.dumps([1, 2], 4),
    "ARFF.*loadarff": b"% Iris\n\n@RELATION iris\n",
    "LIBFFM.*svmlight": b"1 0:1:1 1:3:0.5\n",
    "Vowpal.*svmlight": b"-1 |f width:0.6 depth:-2\n",
    "Vowpal.*csv": b"1 2.0 'first| price:.23 sqft:.25\n",
    "LFS.*pull": b"version https://git-lfs.github.com/spec/v1\n",
    "NAME:VALUE": b"1 width:0.6 depth:2\n",
    "unknown binary": b"\x07\0\0\0\x01",
}


@pytest.mark.parametrize("message", CONTENTS)
@pytest.mark.parametrize("name", ["train", "train.csv", "train.txt.gz"])
def test_an_unsupported_format_is_recognised_by_its_content(tmp_path, name, message):
    content = CONTENTS[message]
    (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    with pytest.raises(DataError, match=f"looks like .*{message}"):
        open_source(name, access=Access.unrestricted(tmp_path))


@pytest.mark.parametrize(
    "text",
    [
        "1 | 2 | 3\n",
        "1|red car|3\n",
        "1 | 12:30 | 3\n",
        "[kg],[m],y\n1,2,3\n",
        "ORCID,<b>,y\n1,2,3\n",
        "%,a,y\n1,2,3\n",
    ],
)
def test_tables_that_resemble_other_formats_are_read(tmp_path, text):
    (tmp_path / "train").write_text(text + text.splitlines()[-1])
    source = open_source("train", access=Access.unrestricted(tmp_path))
    assert (source.features, source.read(0, 1)[1].tolist()) == (2, [3])
