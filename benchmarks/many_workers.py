"""Measures how much processor time the server's event loop spends on each of many workers.

`python -m benchmarks.many_workers [--workers 100 500 1000]`. The workers are simulated: their messages are handed to
the server without a network, and θ has two values. So the times are those of the decisions, not of tensors.
"""

from __future__ import annotations

import argparse
import asyncio
import time

import numpy as np

from paramserver.server.jobs.job_manager import JobManager
from paramserver.server.partition.worker_session import Session
from paramserver.server.rpc.status import describe
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.job.states import Phase
from paramserver.wire.transport.features import FEATURES, PROTOCOL
from paramserver.wire.transport.framing import decode_server_message, whole

GRADIENT = np.ones(2, "<f4").tobytes()
SUMS = pb.ScoreSums(weight=8, loss=8, denominator=8)


class Crowd:
    """A server with simulated workers, all in this event loop.

    With `has_sites`, each worker is a site with two shards, and θ is validated after every step. Otherwise there is a
    shard for each worker, which all of them can read.
    """

    def __init__(self, workers: int, has_sites: bool = False, mode: str = "sync") -> None:
        data: dict[str, object] = {"source": "simulated", "shards": workers, "batch_of": "shard"}
        if has_sites:
            data |= {"sites": workers, "shards": 2 * workers, "validation": "simulated"}
        server = {"durability": "none"}
        self._job = Job.from_dict(
            {"task": {"use": "simulated"}, "data": data, "train": {"steps": 1000, "mode": mode}, "server": server}
        )
        self.jobs = JobManager()
        self.sessions: list[Session] = []

    async def submit(self) -> None:
        """Start the job, which waits for workers."""
        await self.jobs.queue.submit("crowd", self._job)

    def join(self) -> None:
        """Let the next worker join and ask for work."""
        name = f"w{len(self.sessions)}"
        join, pull = pb.Join(protocol=PROTOCOL, worker=name, features=FEATURES), pb.PullWork(job_id="crowd")
        if self._job.data.sites:
            join.site = pull.site.exact = pull.site.unordered = name
        self.sessions.append(session := Session(join))
        self.jobs.join(session)
        self._send(session, pb.TrainRequest(pull=pull))

    def begin_training(self) -> None:
        """Let the workers send the statistics of the shards and the first θ."""
        run = self.jobs.controller
        assert run is not None
        while run.engine.phase is not Phase.TRAIN:
            for session in self.sessions:
                self.work(session)

    def round(self) -> None:
        """Let the workers complete a step, with its validation."""
        assert self.jobs.controller is not None
        engine = self.jobs.controller.engine
        step = min(engine.clocks) + 1
        while (engine.validation.state.step if self._job.data.sites else min(engine.clocks)) < step:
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
                    case pb.Assignment.KIND_VALIDATION:
                        scores = pb.Scores(shard=shard, term=term, step=step, version=work.version, validation=SUMS)
                        self._send(session, pb.TrainRequest(scores=scores))
                    case pb.Assignment.KIND_GRADIENT:
                        push = pb.Push(shard=shard, term=term, step=step, version=work.version, samples=8, loss=1.0)
                        self._send(session, pb.TrainRequest(push=push), GRADIENT)
            self._send(session, pb.TrainRequest(pull=pb.PullWork(held=work.version)))

    def _send(self, session: Session, message: pb.TrainRequest, payload: bytes = b"") -> None:
        self.jobs.on_message(session, message, memoryview(payload))


def _answers(session: Session) -> list[pb.TrainResponse]:
    found = [decode_server_message(whole(data))[0] for answer in session._outbox for data in answer]
    session._outbox.clear()
    return found


async def measure(workers: int, has_sites: bool) -> tuple[float, float, float]:
    """Return the milliseconds for one worker to join, for its part of a step, and for one status."""
    crowd = Crowd(workers, has_sites)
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
    print("workers  data         join, ms  step, ms  status, ms")
    for workers in parser.parse_args().workers:
        for name, has_sites in (("shared", False), ("sites", True)):
            times = asyncio.run(measure(workers, has_sites))
            print(f"{workers:7}  {name:8} {times[0]:12.3f} {times[1]:9.3f} {times[2]:11.2f}", flush=True)


if __name__ == "__main__":
    main()
