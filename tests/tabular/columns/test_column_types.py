"""Columns whose type cannot be used. tests/examples/test_readme.py runs the recipes that the errors point to."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from paramserver.tabular.readers.memory import open_table
from paramserver.wire.errors import DataError

PAGE = Path(__file__).parents[3] / "docs/data.md"


@pytest.mark.parametrize("cells", [[[1.0], [2.0]], [np.ones(2), np.ones(2)], [["a"], []], [{"size": 1}, {"size": 2}]])
@pytest.mark.parametrize("hashed", [[], ["a"]])
def test_a_list_is_refused_with_a_recipe(cells, hashed):
    with pytest.raises(DataError, match=r"column 'a' holds .* give each element a column of its own") as error:
        open_table("data", pd.DataFrame({"a": cells, "y": [0, 1]}), hash=hashed)
    message = str(error.value)
    assert "docs/data.md#lists-vectors-and-uuids" in message
    assert "### Lists, vectors and UUIDs\n" in PAGE.read_text(encoding="utf-8")
    # A column cannot be both in `hash` and in `ignore`.
    assert ("`hash`" in message, "ignore" in message) == (bool(hashed), not hashed)


def test_a_uuid_must_become_text():
    with pytest.raises(DataError, match=r"column 'user' holds .* convert it to text first"):
        open_table("data", pa.table({"user": pa.array([bytes(16)], pa.binary(16)), "y": [0]}), hash=["user"])
