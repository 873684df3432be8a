"""Recognises file formats that have no reader, so that the error can name the format and say how to convert it."""

from __future__ import annotations

import codecs
import re
from pathlib import Path
from typing import NamedTuple

from paramserver.wire.errors import DataError


class Foreign(NamedTuple):
    """A format that has no reader."""

    name: str
    #: The pattern of the first bytes. It must not match a csv file, or that file could never be read.
    opening: bytes
    advice: str
    #: Suffixes that are refused whatever the content is.
    suffixes: str = ""


def _pandas(reader: str) -> str:
    return f"save it as csv, or read it with pandas.{reader} and pass the table"


_ARRAYS = "and pass the arrays or save them as .npz"
_UNPACK = "unpack it, and name the data file in it"
_SVMLIGHT = "convert it to svmlight, with rows such as '1 3:0.5 7:1'"
_NUMBER = rb"[-+]?[.\d][-+.\deE]*"
_END = rb"[ \t]*(?:[\r\n]|\Z)"
_ZIP = rb"PK\x03\x04"
#: In Vowpal Wabbit, a label, a weight and a tag are followed by a namespace, by NAME:VALUE, or by several words.
_VOWPAL = (
    rb"%b(?: %b){0,2}(?: '?\w+)?(?: \|[A-Za-z]\w*(?::%b)? [^\s|]| ?\|\w*(?: [^\s|]+)* [A-Za-z][^\s|:]*:%b\s"
    rb"| \|(?: [^\s|]+){3,}%b| \|(?: \d+:%b)+%b)" % (_NUMBER, _NUMBER, _NUMBER, _NUMBER, _END, _NUMBER, _END)
)

#: The first match counts.
FOREIGN = (
    Foreign(
        "a spreadsheet",
        _ZIP + rb"(?s:.{26})(?:\[Content_Types]|_rels/|docProps/|xl/|mimetype)|\xd0\xcf\x11\xe0",
        _pandas("read_excel"),
        ".xlsx .xls .ods",
    ),
    Foreign("a PyTorch file", _ZIP + rb"(?s:.{26})[^/]*/data\.pkl", f"read it with torch.load, {_ARRAYS}"),
    Foreign("a zip archive", _ZIP + rb"(?s:.{26}(?!.*\.npy))", _UNPACK, ".zip"),
    Foreign("a tar, 7z or rar archive", rb"(?s:.{257})ustar(?:\0|  \0)|7z\xbc\xaf|Rar!\x1a", _UNPACK),
    Foreign("a pickle", rb"\x80[\x02-\x05]", f"if you trust the file, {_pandas('read_pickle')}", ".pkl"),
    Foreign("HDF5", rb"\x89HDF", f"read it with h5py or pandas.read_hdf, {_ARRAYS}", ".h5 .hdf5"),
    Foreign("a MATLAB file", rb"MATLAB \d\.\d MAT", f"read it with scipy.io.loadmat, {_ARRAYS}"),
    Foreign("an SQLite database", rb"SQLite format 3\0", _pandas("read_sql")),
    Foreign("a Stata file", rb"<stata_dta>", _pandas("read_stata"), ".dta"),
    Foreign("an SPSS file", rb"\$FL[23]@", _pandas("read_spss"), ".sav"),
    Foreign("a SAS file", rb"\0{12}\xc2\xea\x81|HEADER RECORD\*{7}", _pandas("read_sas")),
    Foreign("an R data file", rb"(?:RDX[23]\n)?X\n\0\0\0", "save it as csv, in R with write.csv"),
    Foreign("ORC", rb"ORC[\0-\x08\x11]", _pandas("read_orc"), ".orc"),
    Foreign("Avro", rb"Obj\x01", "convert it to Parquet or csv"),
    Foreign("a PDF document", rb"%PDF-", "save its table as csv"),
    Foreign("an image", rb"\x89PNG|\xff\xd8\xff|GIF8[79]a", f"load your images with Pillow, {_ARRAYS}"),
    Foreign("a Git LFS pointer", rb"version https://git-lfs", "download the data with `git lfs pull`"),
    Foreign(
        "an HTML page",
        rb"(?is:\s*(?:<!--.*?-->\s*)?<(?:!doctype html|html|head|body|table)[\s>])",
        f"if a download went wrong, fetch the raw file. If the page has a table, {_pandas('read_html')}",
    ),
    Foreign("XML", rb"\s*<\?xml", _pandas("read_xml")),
    Foreign(
        "JSON lines",
        rb'\s*(?:\{ *"[^\n]*}\s*\n\{|\[[^\n\]]*]\s*\n\[)',
        _pandas("read_json(path, lines=True)"),
        ".jsonl .ndjson",
    ),
    Foreign("JSON", rb'\s*(?:\{\s*"[^"\n]*"\s*:|\[\s*[\[{])', _pandas("read_json"), ".json"),
    Foreign("Matrix Market", rb"%%MatrixMarket", "read it with scipy.io.mmread, and pass the matrix with its labels"),
    Foreign(
        "ARFF",
        rb"(?i:(?:\s*%[^\n]*\n)*\s*@relation\s)",
        "read it with scipy.io.arff.loadarff, and pass it as a pandas.DataFrame or save it as csv",
        ".arff",
    ),
    Foreign(
        "LIBFFM (FIELD:INDEX:VALUE)",
        rb"%b(?:[ \t]+\d+:\d+:%b){2,}(?:%b|[ \t][\d:]*\Z)" % (_NUMBER, _NUMBER, _END),
        f"remove the fields and sort the indices to {_SVMLIGHT}",
        ".ffm",
    ),
    Foreign(
        "the format of Vowpal Wabbit", _VOWPAL, f"{_SVMLIGHT}, or to csv with the text columns named in `hash`", ".vw"
    ),
    Foreign(
        "the format of fastText",
        rb"__label__[^\s,;]+ ",
        "turn the texts into features with scikit-learn's TfidfVectorizer, and pass the matrix with its labels",
    ),
    Foreign(
        "svmlight with several labels in a row",
        rb"\d+(?:,\d+)+(?: \d+:%b)+%b" % (_NUMBER, _END),
        "keep one label, or read it with sklearn.datasets.load_svmlight_file(path, multilabel=True)",
    ),
)

#: Content that the csv reader would misread, but that other readers may understand.
NOT_CSV = (
    Foreign(
        "a label followed by NAME:VALUE pairs",
        rb"%b(?: +[^\s:,;|]+:%b)+%b" % (_NUMBER, _NUMBER, _END),
        f"{_SVMLIGHT}, and give it the suffix .svm",
    ),
    Foreign(
        "an unknown binary format",
        # UTF-16 has zero bytes too, and the csv reader explains it.
        rb"(?!\xff\xfe|\xfe\xff)[^\0]*\0\0",
        "convert it to csv, Parquet, Feather, npy, npz or svmlight",
    ),
)


def refuse_foreign(path: Path, suffix: str, opening: bytes, is_csv: bool) -> None:
    """Refuse a file whose first bytes or suffix belong to a format that has no reader.

    Args:
        path: the file.
        suffix: its suffix in lower case, without that of a compression.
        opening: its first bytes, decompressed.
        is_csv: whether the file would be read as csv.

    Raises:
        DataError: with the name of the format, and how to convert it.
    """
    opening = opening.removeprefix(codecs.BOM_UTF8)
    matches = [each for each in FOREIGN if re.match(each.opening, opening)]
    matches += [each for each in FOREIGN if suffix in each.suffixes.split()]
    matches += [each for each in NOT_CSV if is_csv and re.match(each.opening, opening)]
    if matches:
        raise DataError(f"{path}: this looks like {matches[0].name}, which is not supported: {matches[0].advice}")
