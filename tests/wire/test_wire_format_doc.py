"""The bytes and batches in the wire format document match the implementation."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import DataSection
from paramserver.wire.transport.framing import encode
from paramserver.worker.data.batch_order import BatchOrder, ShardBatches, StepBatches, select_shard_rows
from paramserver.worker.data.shuffle import epoch_order
from tests.support.protocol import FILES

DOCS = Path(__file__).parents[2] / "docs"
DOCUMENT = (DOCS / "wire-format.md").read_text(encoding="utf-8")

MESSAGES = [
    (pb.TrainRequest(join=pb.Join(protocol=25, worker="w1")), None),
    (pb.TrainRequest(pull=pb.PullWork()), None),
    (
        pb.TrainRequest(push=pb.Push(shard=2, term=7, step=5, version=5, samples=3, loss=0.25, pull=True)),
        np.array([1, -2], "<f4"),
    ),
    (
        pb.TrainRequest(push_rows=pb.PushRows(shard=2, term=7, step=5, count=2)),
        np.frombuffer(np.array([-1, 7], "<i8").tobytes() + np.array([0.5, -2], "<f4").tobytes(), np.uint8),
    ),
    (pb.TrainResponse(welcome=pb.Welcome(protocol=25, chunk_bytes=1 << 20)), None),
    (
        pb.TrainResponse(
            work=pb.Work(
                version=5,
                last=True,
                assignments=[pb.Assignment(kind=pb.Assignment.KIND_GRADIENT, shard=2, term=7, step=5)],
            ),
        ),
        np.array([0.5, 0], "<f4"),
    ),
]


def golden() -> list[bytes]:
    dumps = re.findall(r"```hex\n(.*?)```", DOCUMENT, re.DOTALL)
    return [
        b"".join(
            bytes.fromhex(re.match(r" *((?:[0-9a-f]{2} )*[0-9a-f]{2})(?= {3})", line)[1])  # type: ignore[index]
            for line in dump.splitlines()
        )
        for dump in dumps
    ]


@pytest.mark.parametrize(("message", "payload", "expected"), [(*m, g) for m, g in zip(MESSAGES, golden(), strict=True)])
def test_golden_bytes(message: pb.TrainRequest | pb.TrainResponse, payload: np.ndarray | None, expected: bytes) -> None:
    assert encode(message, payload) == expected
    read = type(message).FromString(expected)
    assert read.payload == (b"" if payload is None else payload.tobytes())
    read.ClearField("payload")
    assert read == message


def test_the_table_lists_every_file_of_the_protocol() -> None:
    assert sorted(re.findall(r"^\| \[`(\w+\.proto)`", DOCUMENT, re.MULTILINE)) == [file.name for file in FILES]


def test_the_shards_of_the_example() -> None:
    data = DataSection(source="any", shards=3)
    first, second, third = (" ".join(map(str, select_shard_rows(data, 5, shard, 10))) for shard in range(3))
    assert f"the three shards of 10 rows are the rows {first}, {second} and {third}." in DOCUMENT


def test_the_words_and_batches_of_the_example() -> None:
    words = re.search(r"^ {4}((?:[0-9a-f]{16} ?){4})$", DOCUMENT, re.MULTILINE)
    assert words is not None
    key = np.array([5 << 32 | 2, 1], dtype=np.uint64)
    drawn = np.random.Philox(key=key).random_raw(4)
    assert [int(word, 16) for word in words[1].split()] == drawn.tolist()
    assert f"({int(key[0])}, 1)" in DOCUMENT
    assert f"the order {' '.join(map(str, epoch_order(5, 2, 1, 10)))} in this epoch" in " ".join(DOCUMENT.split())
    for batches in (ShardBatches(10, 4), StepBatches(10, 14, 41, 2, 4)):
        order = BatchOrder(5, 2, batches)
        first, second, third = (" ".join(map(str, order.rows_of(step))) for step in (3, 4, 5))
        assert f"rows {first}, {second} and {third}." in " ".join(DOCUMENT.split())
