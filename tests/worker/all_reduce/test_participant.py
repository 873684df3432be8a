"""Another process can contribute wrong values for its own shards, and nothing else."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.tensors.layout import Array
from paramserver.wire.tensors.sum_tree import Node
from paramserver.worker.all_reduce.participant import Participant
from paramserver.worker.all_reduce.vectors import Vector


class Bytes:
    nbytes, unit = 8, 1

    def add(self, left: Array, right: Array, out: Array, _start: int, _node: Node) -> None:
        np.add(left, right, out=out)


class Process:
    """Process a, which owns the only chunk. Processes b and c have shards 1 and 2 on other machines."""

    def __init__(self) -> None:
        self.outputs, self.values, plan = Mock(), np.ones(8, np.uint8), pb.Plan(number=1)
        for shard, name in enumerate("abc"):
            plan.machines.add(owns=True).processes.add(name=name, shards=[shard])
        self.participant = Participant("a", self.outputs)
        self.participant.on_admission(0)
        self.participant.on_round(pb.Round(follows=1, plan=plan))

    def compute(self) -> None:
        self.participant.post((0, 1), Bytes(), (0, 1), Vector(self.values), [0])
        self.participant.finish((0, 1), [pb.Part()], 0.0)

    def receive(self, sender: str, value: int, /, size: int = 8, **changes: int) -> None:
        chunk = pb.Piece(plan=1, vector_bytes=8, shard="abc".index(sender), shards=1)
        for field, number in changes.items():
            setattr(chunk, field, number)
        self.participant.on_chunk(sender, chunk, np.full(size, value, np.uint8), None)


@pytest.mark.parametrize("is_early", [True, False])
@pytest.mark.parametrize(
    "changes",
    [
        {"shard": 1},
        {"shard": 0, "shards": 3},
        {"shard": 0, "shards": 0},
        {"shards": 2**31},
        {"size": 7},
        {"size": 9},
        {"start": 1, "size": 7},
        {"start": 2**63},
        {"vector_bytes": 2**63},
    ],
    ids=str,
)
def test_a_chunk_that_the_plan_does_not_expect_changes_nothing(changes: dict[str, int], is_early: bool) -> None:
    process = Process()
    if not is_early:
        process.compute()
    process.receive("c", 100, **changes)
    if is_early:
        process.compute()
    for _ in range(3):
        process.receive("b", 2)
        process.receive("c", 4)
    assert ([*process.values], process.outputs.to_peer.call_count) == ([7] * 8, 2)


def test_a_flood_of_early_chunks_is_dropped_and_those_of_others_are_kept() -> None:
    process = Process()
    process.receive("b", 2)
    for round in range(1000):
        process.receive("c", 100, round=round)
    assert [process.participant.trim_early(100_000) for _ in range(2)] == ["c", ""]
    process.compute()
    process.receive("c", 4)
    assert [*process.values] == [7] * 8


def test_a_missed_sum_comes_only_from_its_source_and_only_in_its_length() -> None:
    process = Process()
    process.participant.on_round(pb.Round(number=1, result=pb.RoundResult(plan=1, vector_bytes=8, source="b")))
    process.participant.on_fetch("c", pb.Peer(gone=pb.Piece(plan=1)))
    process.receive("c", 100, shard=0, shards=0)
    process.receive("b", 100, shard=0, shards=0, size=9, vector_bytes=9)
    process.receive("b", 7, shard=0, shards=0)
    assert [*process.outputs.to_loop.call_args.args[0].total.values] == [7] * 8


def test_a_sum_cannot_be_fetched_without_end() -> None:
    process = Process()
    process.receive("b", 2)
    process.receive("c", 4)
    process.compute()
    process.outputs.reset_mock()
    for _ in range(100):
        process.participant.on_fetch("c", pb.Peer(fetch=pb.Piece(plan=1)))
    assert sum(call.args[1].HasField("piece") for call in process.outputs.to_peer.call_args_list) == 8
