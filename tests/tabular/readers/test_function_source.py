import sys
from types import SimpleNamespace

import numpy as np
import pandas
import pytest
from scipy.sparse import csr_array

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError
from tests.cells import cells

CUSTOM_SOURCES = """
import numpy as np
from scipy.sparse import coo_matrix
X, Y = np.arange(20.0).reshape(10, 2), np.arange(10)
def whole(): return X, Y
def lists(): return X.tolist(), Y.tolist()
def sparse(): return coo_matrix(X), Y
def ranges(*, start, stop):
    CALLS.append((start, stop))
    return X[start:stop], Y[start:stop]
ranges.rows = 10
CALLS = []
def without_rows(start, stop): return X[start:stop], Y[start:stop]
def too_many(start, stop): return X, Y
too_many.rows = 20
def nothing(): pass
def fails(): raise KeyError("no such bucket")
def ragged(): return [[1, 2], [3]], [1, 2]
number = 3
"""


@pytest.fixture
def source_folder(tmp_path):
    (tmp_path / "own.py").write_text(CUSTOM_SOURCES)
    return tmp_path


@pytest.mark.parametrize("name", ["whole", "lists", "ranges", "sparse"])
def test_every_return_type_of_a_function_is_read_by_rows(source_folder, name):
    source = open_source(f"own.py:{name}", access=Access.unrestricted(source_folder))
    assert (source.rows, source.features) == (10, 2)
    x, y = source.read(3, 5)
    assert isinstance(x, csr_array) == (name == "sparse")
    assert (x.toarray() if name == "sparse" else x).tolist() == [[6, 7], [8, 9]]
    assert y.tolist() == [3, 4]


def test_a_range_function_is_asked_only_for_the_requested_rows(source_folder):
    source = open_source("own.py:ranges", access=Access.unrestricted(source_folder))
    calls = source._function.__globals__["CALLS"]
    calls.clear()
    source.read(4, 6)
    assert calls == [(4, 6)]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("own.py:without_rows", "needs an attribute 'rows' of 1 or more; found None"),
        ("own.py:too_many", "returned 10 rows for start=0, stop=20"),
        ("own.py:nothing", "NoneType found; a pair"),
        ("own.py:fails", "raised KeyError: 'no such bucket'"),
        ("own.py:ragged", "cannot be converted to an array"),
        ("own.py:number", "is of type int"),
        ("own.py:hwole", r"did you mean 'whole'\?"),
        ("nothing.py:load", "no such file"),
        ("nothing:load", "no module 'nothing'"),
    ],
)
def test_an_invalid_source_function_is_explained(source_folder, name, message):
    with pytest.raises(DataError, match=message):
        open_source(name, access=Access.unrestricted(source_folder))


def test_a_function_may_return_a_table(monkeypatch):
    table = pandas.DataFrame({"a": [1.5, 2], "b": ["x", "y"], "c": [3, 4]})
    monkeypatch.setitem(sys.modules, "own_tables", SimpleNamespace(load=lambda: table))
    assert cells(open_source("own_tables:load", "c", access=Access.unrestricted())) == ([[1.5, 2], ["x", "y"]], [3, 4])


def test_the_categories_of_all_ranges_are_numbered_together(monkeypatch):
    table = pandas.DataFrame({"a": [*"bbcab"], "y": [*"vuuvw"]})

    def load(start, stop):
        return table[start:stop]

    load.rows = 5
    monkeypatch.setitem(sys.modules, "own_tables", SimpleNamespace(load=load))
    source = open_source("own_tables:load", access=Access.unrestricted())
    parts = [source.read(start, stop) for start, stop in ((3, 5), (0, 2), (2, 3))]
    x, y = (np.concatenate(part).astype(int).ravel() for part in zip(*parts, strict=True))
    assert "".join(source.categories[0][place] for place in x) == "abbbc"
    assert "".join(source.label_categories[place] for place in y) == "vwvuu"
