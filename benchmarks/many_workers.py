"""Measures how much processor time the server's event loop spends on each of many workers.

`python -m benchmarks.many_workers [--workers 100 500 1000]`. The workers are simulated: their messages are handed to
the server without a network, and θ has two values. So the times are those of the decisions, not of tensors.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from collections.abc import Callable, Sequence

import numpy as np

from paramserver.server.controller.job_manager import JobManager
from paramserver.server.partition.worker_session import Session
from paramserver.server.rpc.status import describe
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.transport.features import PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, whole

GRADIENT = np.ones(2, "<f4").tobytes()


class Crowd:
    """A server with one simulated worker for each site, all in this event loop.

    Args:
        sites: the shards that only one worker can read, for each worker; None for shards that all can read.
    """

    def __init__(self, workers: int, sites: Callable[[int], Sequence[int]] | None = None) -> None:
        self._sites = sites
        shards = workers if sites is None else 1 + max(sites(workers - 1))
        data = {"source": "simulated", "shards": shards}
        server = {"durability": "none"}
        self._job = Job.from_dict(
            {"task": {"use": "simulated"}, "data": data, "train": {"steps": 1000}, "server": server}
        )
        self.jobs = JobManager()
        self.sessions: list[Session] = []
        self._workers = workers

    async def submit(self) -> None:
        """Start the job, which waits for workers."""
        await self.jobs.queue.submit("crowd", self._job)

    def join(self) -> None:
        """Let the next worker join and ask for work."""
        number = len(self.sessions)
        pinned = () if self._sites is None else self._sites(number)
        session = Session(pb.Join(protocol=PROTOCOL, worker=f"w{number}", accepts=pinned))
        self.sessions.append(session)
        self.jobs.join(session)
        self._send(session, pb.TrainRequest(pull=pb.PullWork(job_id="crowd")))

    def begin_training(self) -> None:
        """Let the workers shard statistics the shards and compute the first θ."""
        run = self.jobs.run
        assert run is not None
        while run.engine.phase != "train":
            for session in self.sessions:
                self.work(session)

    def round(self) -> None:
        """Let every worker push a gradient and pull."""
        for session in self.sessions:
            self.work(session)

    def work(self, session: Session) -> None:
        """Let a worker do what it was assigned."""
        for work in [message.work for message in _answers(session) if message.HasField("work")]:
            for assigned in work.assignments:
                shard, term, step = assigned.shard, assigned.term, assigned.step
                match assigned.kind:
                    case pb.Assignment.KIND_STATISTICS:
                        self._send(
                            session,
                            pb.TrainRequest(shard_stats=pb.ShardStats(shard=shard, term=term, rows=8, features=1)),
                        )
                    case pb.Assignment.KIND_INITIAL:
                        first = pb.Initial(shard=shard, term=term, tensors=[pb.Tensor(name="w", shape=[2])])
                        self._send(session, pb.TrainRequest(initial=first), GRADIENT)
                    case pb.Assignment.KIND_GRADIENT:
                        push = pb.Push(shard=shard, term=term, step=step, version=work.version, samples=8, loss=1.0)
                        self._send(session, pb.TrainRequest(push=push), GRADIENT)
            self._send(session, pb.TrainRequest(pull=pb.PullWork(held=work.version)))

    def _send(self, session: Session, message: pb.TrainRequest, payload: bytes = b"") -> None:
        self.jobs.take(session, message, memoryview(payload))


def _answers(session: Session) -> list[pb.TrainResponse]:
    found = [decode_server_message(whole(data))[0] for answer in session._outbox for data in answer]
    session._outbox.clear()
    return found


def uneven(worker: int) -> Sequence[int]:
    """Return the shards of a site: three for the first, and one for each of the others."""
    return (0, 1, 2) if worker == 0 else (worker + 2,)


async def measure(workers: int, sites: Callable[[int], Sequence[int]] | None = None) -> tuple[float, float, float]:
    """Return the milliseconds for one worker to join, for one push with the next pull, and for one status."""
    crowd = Crowd(workers, sites)
    await crowd.submit()
    began = time.process_time()
    for _ in range(workers):
        crowd.join()
    joined = time.process_time()
    crowd.begin_training()
    crowd.round()
    ready = time.process_time()
    crowd.round()
    pushed = time.process_time()
    describe(crowd.jobs, with_data=False)
    described = time.process_time()
    return 1e3 * (joined - began) / workers, 1e3 * (pushed - ready) / workers, 1e3 * (described - pushed)


def main() -> None:
    """Print a line for each number of workers."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.many_workers", description=__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=[100, 500, 1000])
    print("workers  shards       join, ms  push, ms  status, ms")
    for workers in parser.parse_args().workers:
        for name, sites in (("for all", None), ("pinned", uneven)):
            times = asyncio.run(measure(workers, sites))
            print(f"{workers:7}  {name:8} {times[0]:12.3f} {times[1]:9.3f} {times[2]:11.2f}", flush=True)


if __name__ == "__main__":
    main()
