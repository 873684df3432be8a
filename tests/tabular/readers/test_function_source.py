import sys
from types import SimpleNamespace

import pandas
import pytest
from scipy.sparse import csr_array

from paramserver.models.loading.access import Access
from paramserver.tabular.readers.formats import open_source
from paramserver.wire.errors import DataError
from tests.support.cells import cells

CUSTOM_SOURCES = """
import numpy as np
from scipy.sparse import coo_matrix
X, Y = np.arange(20.0).reshape(10, 2), np.arange(10)
def whole(): return X, Y
def lists(): return X.tolist(), Y.tolist()
def sparse(): return coo_matrix(X), Y
def ranges(start, stop): return X[start:stop], Y[start:stop]
def nothing(): pass
def fails(): raise KeyError("no such bucket")
def ragged(): return [[1, 2], [3]], [1, 2]
number = 3
"""


@pytest.fixture
def source_folder(tmp_path):
    (tmp_path / "own.py").write_text(CUSTOM_SOURCES)
    return tmp_path


@pytest.mark.parametrize("name", ["whole", "lists", "sparse"])
def test_every_return_type_of_a_function_is_read_by_rows(source_folder, name):
    source = open_source(f"own.py:{name}", access=Access.unrestricted(source_folder))
    assert (source.rows, source.features) == (10, 2)
    x, y = source.read(3, 5)
    assert isinstance(x, csr_array) == (name == "sparse")
    assert (x.toarray() if name == "sparse" else x).tolist() == [[6, 7], [8, 9]]
    assert y.tolist() == [3, 4]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("own.py:ranges", "'own.py:ranges' needs arguments .*'start'.*; a function without arguments"),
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
