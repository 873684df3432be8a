"""Embedding tables by key, for workers and for readers."""

from __future__ import annotations

import numpy as np
import pytest

import paramserver as ps
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers
from tests.support.workloads.counting import connect, count

TABLES = {"t": ps.Table(3, 0.5), "unused": ps.Table(2)}


@pytest.mark.exhaustive
@pytest.mark.parametrize("servers", [2, 1])
def test_a_reader_gets_the_rows_during_the_job_and_after_the_next(cluster: Cluster, servers: int) -> None:
    address = Servers(cluster, servers, keep=True).addresses
    keys = np.array([[7, -2, 7], [2**62, 0, 99]])
    with connect(address, "rows", init=None, tables=TABLES) as server:
        assert server.pull() == {}
        expected = server.pull(rows={"t": keys})["t"]
        assert np.unique(expected).size == 15
        for _ in server.steps():
            np.testing.assert_array_equal(server.pull(rows={"t": keys})["t"], expected)
            np.testing.assert_array_equal(ps.read(address, "rows", rows={"t": keys})["t"], expected)
            pushed, gradient = keys[0].copy(), np.ones((3, 3), np.float32)
            server.push({"t": (pushed, gradient)})
            pushed[:], gradient[:] = 0, 0
            expected[0] -= np.float32([[2], [1], [2]])
        np.testing.assert_array_equal(server.pull(rows={"t": keys})["t"], expected)
    count(address, "next")
    np.testing.assert_array_equal(ps.read(address, "rows", rows={"t": keys})["t"], expected)
    whole = ps.read(address, "rows")
    assert sorted(whole) == ["t.keys", "t.rows", "unused.keys", "unused.rows"]
    assert whole["t.keys"].tolist() == [-2, 7]
    with connect(address, "from-rows", init=whole, tables=TABLES) as server:
        np.testing.assert_array_equal(server.pull(rows={"t": keys})["t"], expected)


def test_wrong_keys_and_rows_raise(address: str) -> None:
    with connect(address, "wrong", init=None, tables=TABLES, steps=1) as server:
        for _ in server.steps():
            with pytest.raises(ps.RequestError, match="no table 'T', did you mean 't'"):
                ps.read(address, "wrong", rows={"T": [1]})
            with pytest.raises(ps.ModelError, match="must be 64-bit integers"):
                server.pull(rows={"t": [1.5]})
            for pair, message in [
                (np.ones((2, 3), "f"), "must be a pair"),
                (([1, 2], np.ones((1, 3), "f")), r"needs \(2, 3\)"),
                (([1, 1], np.full((2, 3), 3e38, "f")), "overflows"),
            ]:
                with pytest.raises(ps.ModelError, match=message):
                    server.push({"t": pair})
            assert server.pull(rows={"t": []})["t"].shape == (0, 3)
            assert server.pull(rows={"t": 5})["t"].shape == (3,)
            server.push({})
    assert ps.read(address, "wrong")["t.keys"].size == 0
