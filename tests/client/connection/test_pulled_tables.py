"""A pull fails unless its tables are complete, and then leaves an earlier file as it is."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from paramserver.client.connection.pulled import assemble
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import ProtocolError


def chunk(keys: list[int], table: int = 0, count: int | None = None) -> pb.PullResponse:
    rows = np.array([[key, key + 0.5] for key in keys], "<f4")
    payload = np.array(keys, "<i8").tobytes() + rows.tobytes()
    return pb.PullResponse(
        rows=pb.TableChunk(table=table, count=len(keys) if count is None else count), payload=payload
    )


def first(*totals: int) -> pb.PullResponse:
    """Return the vector, which has one value, and announce the tables `a` and `b`."""
    layout = pb.Layout(tensors=[pb.Tensor(name="w", shape=[1])], tables=[pb.Table(name=name, dim=2) for name in "ab"])
    sizes = [pb.TableChunk(total=total) for total in totals]
    return pb.PullResponse(layout=layout, dtype="float32", tables=sizes, payload=np.float32(7).tobytes())


COMPLETE = [first(3, 0), chunk([-2, 0]), chunk([5]), chunk([], table=1)]


def test_chunks_become_keys_and_rows_in_a_file_that_the_safetensors_library_reads(tmp_path: Path) -> None:
    file = tmp_path / "theta.safetensors"
    for theta in (assemble(COMPLETE).theta, assemble(COMPLETE, file).theta, load_file(file)):
        assert {name: values.tolist() for name, values in theta.items()} == {
            "w": [7],
            "a.keys": [-2, 0, 5],
            "a.rows": [[-2, -1.5], [0, 0.5], [5, 5.5]],
            "b.keys": [],
            "b.rows": [],
        }
        assert (theta["b.rows"].shape, theta["b.rows"].dtype) == ((0, 2), np.float32)


@pytest.mark.parametrize(
    ("chunks", "message"),
    [
        ([first(2, 0), chunk([1])], "table 'a' ends after 1 of 2 rows"),
        ([first(2, 0), chunk([1]), chunk([2], table=2)], "table 'a' ends after 1 of 2 rows"),
        ([first(1, 0), chunk([1, 2])], "table 'a' has more than its 1 rows"),
        ([first(2, 0), chunk([1], count=2)], "16 bytes came for 2 rows"),
        ([first(2, 0), chunk([1, 1])], "must be strictly ascending"),
        ([first(2, 0), chunk([1]), chunk([1])], "must be strictly ascending"),
        ([first(2)], "the sizes of 1 of its 2 tables"),
        ([*COMPLETE, chunk([9])], "extra data after the parameters"),
    ],
)
def test_missing_or_invalid_chunks_are_named(chunks: list[pb.PullResponse], message: str) -> None:
    with pytest.raises(ProtocolError, match=message):
        assemble(chunks)


def test_an_interrupted_pull_leaves_the_earlier_file_and_nothing_else(tmp_path: Path) -> None:
    def interrupted() -> Iterator[pb.PullResponse]:
        yield from COMPLETE[:2]
        raise KeyboardInterrupt

    file = tmp_path / "theta.safetensors"
    file.write_bytes(b"earlier")
    (tmp_path / f".{file.name}.{16 * '0'}").write_bytes(b"what a killed pull has left")
    with pytest.raises(KeyboardInterrupt):
        assemble(interrupted(), file)
    assert {each.name: each.read_bytes() for each in tmp_path.iterdir()} == {file.name: b"earlier"}
