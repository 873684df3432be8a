"""A worker process that pushes random integers and records which pushes the server acknowledged.

Usage: python accounting_worker.py ADDRESS NAME JOURNAL. Every push of (shard, step) carries a unique integer in the
element for that shard and step. The journal gets `sent` before the push is sent, and `acked` after the server has
acknowledged it. The worker waits for about half of the acknowledgements before it pulls again. It is therefore
sometimes ahead of the server's disk, but usually knows which pushes count when a process is killed.
"""

from __future__ import annotations

import os
import random
import sys
from pathlib import Path

import grpc
import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.grpc_channels import open_channel
from tests.support.processes.gate import Gate

STEPS = 60
SHARDS = 4
METHOD = "/paramserver.v1.TrainingService/Train"


class Journal:
    """A file of lines that survives `kill -9`."""

    def __init__(self, path: str) -> None:
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def write(self, what: str, shard: int, step: int, value: int) -> None:
        os.write(self._file, f"{what} {shard} {step} {value}\n".encode())


def stream(address: str, name: str, journal: Journal) -> None:
    """Work until the stream breaks or the job is over."""
    import queue

    outgoing: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()

    def send(payload: bytes = b"", **kind: object) -> None:
        outgoing.put(pb.TrainRequest(payload=payload, **kind).SerializeToString())  # type: ignore[arg-type]

    chance = random.Random(os.urandom(8))
    pending: dict[tuple[int, int, int], int] = {}
    waits = False
    size = SHARDS * STEPS
    with open_channel(address) as channel:
        call = channel.stream_stream(METHOD)(iter(outgoing.get, None))
        send(join=pb.Join(protocol=PROTOCOL, worker=name, acknowledge=True))
        for data in call:
            message = pb.TrainResponse.FromString(data)
            kind = message.WhichOneof("kind")
            if kind == "job":
                send(pull=pb.PullWork())
            elif kind == "ended":
                call.cancel()
                return
            elif kind == "refusal":
                refusal = message.refusal
                pending = {name: v for name, v in pending.items() if name[::2] != (refusal.shard, refusal.step)}
                send(pull=pb.PullWork())
            elif kind == "acknowledged":
                c = message.acknowledged
                journal.write("acked", c.shard, c.step, pending.pop((c.shard, c.term, c.step)))
                if waits and not pending:
                    waits = False
                    send(pull=pb.PullWork())
            elif kind == "work" and message.work.last:
                for a in message.work.assignments:
                    if a.kind == pb.Assignment.KIND_STATISTICS:
                        send(shard_stats=pb.ShardStats(shard=a.shard, term=a.term, rows=10, features=1))
                    elif a.kind == pb.Assignment.KIND_INITIAL:
                        tensors = [pb.Tensor(name="sum", shape=[size])]
                        send(np.zeros(size).tobytes(), initial=pb.Initial(shard=0, term=a.term, tensors=tensors))
                    elif a.kind == pb.Assignment.KIND_LOSS:
                        lease = {"shard": a.shard, "term": a.term, "step": a.step}
                        sums = pb.ScoreSums(loss=10.0, denominator=10.0)
                        send(scores=pb.Scores(**lease, version=message.work.version, training=sums))
                    else:
                        Gate(Path()).wait(a.step)
                        value = chance.randrange(1, 2**40)
                        gradient = np.zeros(size)
                        gradient[a.shard * STEPS + a.step] = value
                        journal.write("sent", a.shard, a.step, value)
                        pending[a.shard, a.term, a.step] = value
                        push = pb.Push(
                            shard=a.shard,
                            term=a.term,
                            step=a.step,
                            version=message.work.version,
                            samples=1,
                            loss=1.0,
                        )
                        send(gradient.tobytes(), push=push)
                waits = bool(pending) and chance.random() < 0.5
                if not waits:
                    send(pull=pb.PullWork())


def main(address: str, name: str, path: str) -> None:
    """Work for as long as the process lives."""
    import time

    journal = Journal(path)
    while True:
        try:
            stream(address, name, journal)
            return
        except grpc.RpcError:
            time.sleep(0.02)


if __name__ == "__main__":
    main(*sys.argv[1:])
