"""Embedding tables by key, for workers and for readers."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pytest

import paramserver as ps
from paramserver.wire.transport.framing import Message, decode_worker_message, whole
from paramserver.worker.exchange.embedding_rows import DistinctKeys
from paramserver.worker.exchange.stream import Stream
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


def test_a_push_sorts_only_keys_that_differ_from_those_of_the_pull(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sorted_keys = []
    sort = DistinctKeys.of
    monkeypatch.setattr(DistinctKeys, "of", lambda keys: sorted_keys.append(keys.tolist()) or sort(keys))
    keys = np.array([5, 3, 5])
    with connect(address, "sorts", init=None, tables={"t": ps.Table(1)}, steps=2) as server:
        for step in server.steps():
            server.pull(rows={"t": keys})["t"][:] = 99
            # The program reuses its array.
            keys[0] += step
            server.push({"t": (keys, -np.ones((3, 1), np.float32))})
    assert sorted_keys == [[5, 3, 5], [5, 3, 5], [6, 3, 5]]
    assert ps.read(address, "sorts", rows={"t": [3, 5, 6]})["t"].tolist() == [[2], [3], [1]]


def test_one_message_requests_all_tables_of_a_width_and_all_are_sent_before_an_answer_is_read(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = {f"t{number}": ps.Table(1 + number % 5, 1.0) for number in range(200)}
    actions = []
    send_all, receive = Stream.send_all, Stream.receive

    async def note_send(stream: Stream, messages: Sequence[Message]) -> None:
        actions.extend(decode_worker_message(whole(each))[0].WhichOneof("kind") for each in messages)
        await send_all(stream, messages)

    async def note_receive(stream: Stream) -> object:
        actions.append("receive")
        return await receive(stream)

    monkeypatch.setattr(Stream, "send_all", note_send)
    monkeypatch.setattr(Stream, "receive", note_receive)
    with connect(address, "tables", init=None, tables=tables, steps=1) as server:
        for _ in server.steps():
            rows = server.pull(rows=dict.fromkeys(tables, (9, 2)))
            server.push({})
    first = actions.index("pull_rows")
    assert actions[first : first + 6] == [*["pull_rows"] * 5, "receive"]
    for name, values in ps.read(address, "tables", rows=dict.fromkeys(tables, (9, 2))).items():
        np.testing.assert_array_equal(rows[name], values)


@pytest.mark.ci
def test_a_pull_may_be_larger_than_the_backlog_that_a_server_allows(address: str) -> None:
    tables = {"wide": ps.Table(256, 1.0)} | {f"narrow{number}": ps.Table(16) for number in range(300)}
    keys = dict.fromkeys(tables, np.arange(1000)) | {"wide": np.arange(100_000)}
    with connect(address, "large", init=None, tables=tables, steps=1) as server:
        for _ in server.steps():
            wide = server.pull(rows=keys)["wide"]
            server.push({})
    np.testing.assert_array_equal(wide[::999], ps.read(address, "large", rows={"wide": keys["wide"][::999]})["wide"])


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


@pytest.mark.ci
def test_the_most_tables_can_share_full_messages_to_two_servers(cluster: Cluster) -> None:
    address = Servers(cluster, 2).addresses
    tables = {f"t{number}": ps.Table(1) for number in range(1024)}
    keys = {name: number + np.arange(500) for number, name in enumerate(tables)}
    with connect(address, "many", init=None, tables=tables, steps=2) as server:
        for _ in server.steps():
            rows = server.pull(rows=keys)
            server.push({name: (each, -each[:, None].astype(np.float32)) for name, each in keys.items()})
    for name, each in keys.items():
        np.testing.assert_array_equal(rows[name][:, 0], each)
