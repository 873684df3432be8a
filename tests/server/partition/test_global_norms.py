"""The sum of squares over several servers has the bits of one server."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from paramserver.server.partition.norms import partial_squares, sum_of_squares
from paramserver.wire.tensors.layout import GRID, Layout
from paramserver.wire.tensors.partitions import divide

SIZES = st.lists(st.sampled_from([0, 1, 5, GRID - 1, GRID, 2 * GRID + 7]), min_size=1, max_size=4)


@settings(max_examples=30, deadline=None)
@given(sizes=SIZES.filter(any), servers=st.integers(1, 4), averaged=st.sets(st.sampled_from(["t0", "t1", "t2"])))
def test_the_sum_of_squares_has_the_bits_of_one_server(sizes: list[int], servers: int, averaged: set[str]) -> None:
    whole = Layout([(f"t{n}", (size,)) for n, size in enumerate(sizes)], "float32")
    vector = np.random.default_rng(len(sizes)).normal(size=whole.size).astype(np.float32)
    layouts = divide(whole, servers)
    parts = [partial_squares(part, vector[part.start : part.start + part.size], averaged) for part in layouts]
    expected = sum_of_squares(whole, [partial_squares(whole, vector, averaged)], averaged=averaged)
    assert {sum_of_squares(layout, parts, averaged=averaged) for layout in layouts} == {expected}
    counted = [values.ravel() for name, values in whole.views(vector.astype(float)).items() if name not in averaged]
    assert expected == pytest.approx(sum(float(np.dot(values, values)) for values in counted), rel=1e-9)
