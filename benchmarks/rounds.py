"""Times synchronous rounds with real server and worker processes: `python -m benchmarks.rounds --help`."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise
from typing import Annotated, get_args

import typer

from benchmarks import constant
from benchmarks.page import ROOT
from benchmarks.sockets import time_sockets
from paramserver.client.connection.updates import Point
from paramserver.launch.local.cluster import LocalCluster, check_counts, check_transport
from paramserver.system.temporary import TemporaryFolder
from paramserver.training.client import Client
from paramserver.wire.errors import JobFailed, RequestError
from paramserver.wire.job.schema import Job, WireSection
from paramserver.wire.tensors.layout import MAX_ELEMENTS
from paramserver.wire.transport.data_channel import MAX_BYTES

#: Share of the rounds that are not counted: the first ones touch memory for the first time.
WARM_UP = 0.2


@dataclass(frozen=True, slots=True)
class Rounds:
    """The duration of synchronous rounds, and their tensor bytes in messages (0 in shared memory)."""

    median_ms: float
    #: Tenth and ninetieth percentile.
    p10_ms: float
    p90_ms: float
    #: Per round, from and to all workers.
    bytes_pushed: float
    bytes_pulled: float


def run_locally(job: Job, workers: int, transport: str = "auto") -> tuple[list[Point], int, int]:
    """Run a job on local processes. Return its history, and the tensor bytes that the server received and sent.

    Raises:
        JobFailed: if the job fails.
    """
    with TemporaryFolder() as folder:
        state = folder / "state" if job.server.durability != "none" else None
        with (
            LocalCluster(workers, folder, folder, state, transport=transport, servers=job.server.servers) as cluster,
            Client(cluster.address, timeout_s=60.0) as client,
        ):
            cluster.wait_for_workers(client)
            client.submit(job)
            updates = list(client.watch(check=cluster.check))
    status = updates[-1].status
    if status.state == "failed":
        raise JobFailed(status.reason)
    return [point for update in updates for point in update.points], status.bytes_received, status.bytes_sent


def time_rounds(
    size: int, workers: int, rounds: int, transport: str = "auto", wire: str = "full", servers: int = 1
) -> Rounds:
    """Time `rounds` rounds of `size` float32 parameters, with one shard for each worker.

    Raises:
        RequestError: if a number is out of range, or the transport or codec is unknown.
        JobFailed: if the run fails.
    """
    check_counts(workers, servers)
    check_transport(transport)
    for name, value, least in (("size", size, 1), ("rounds", rounds, 5)):
        if not least <= value <= MAX_ELEMENTS:
            raise RequestError(f"{name} is {value}, allowed are {least} to {MAX_ELEMENTS}")
    pull = wire if wire in get_args(WireSection.model_fields["pull"].annotation) else "full"
    job = constant_job(
        size,
        workers,
        train={"steps": rounds},
        server={"durability": "none", "servers": servers},
        wire={"push": wire, "pull": pull},
    )
    points, pushed, pulled = run_locally(job, workers, transport)
    counted = _round_seconds(points)
    deciles = statistics.quantiles(counted, n=10, method="inclusive")
    return Rounds(
        median_ms=1e3 * statistics.median(counted),
        p10_ms=1e3 * deciles[0],
        p90_ms=1e3 * deciles[-1],
        bytes_pushed=pushed / rounds,
        bytes_pulled=pulled / rounds,
    )


def _round_seconds(points: list[Point]) -> list[float]:
    times = [later.seconds - earlier.seconds for earlier, later in pairwise(points)]
    return times[int(len(times) * WARM_UP) :]


def time_own_gradient(size: int, workers: int, rounds: int) -> float:
    """Return the milliseconds of the median round of a job whose model returns its own array."""
    task = {"use": f"{constant.__file__}:OwnGradient", "options": {"size": size}}
    job = constant_job(size, workers, task=task, train={"steps": rounds}, server={"durability": "none"})
    return 1e3 * statistics.median(_round_seconds(run_locally(job, workers)[0]))


def time_program(kind: str, size: int, workers: int, rounds: int) -> float | None:
    """Return the milliseconds of the median round of `benchmarks.program`; None if θ is too large for its calls.

    Raises:
        JobFailed: if a worker fails.
    """
    if kind == "unary" and 4 * size >= MAX_BYTES:
        return None
    with TemporaryFolder() as folder, LocalCluster(0, folder, folder) as cluster, ExitStack() as stack:
        address = f"@{folder / 'server.address'}"
        command = [sys.executable, "-m", "benchmarks.program", kind, address, str(size), str(workers)]
        ranks = [subprocess.Popen([*command, str(rounds), str(rank)], cwd=ROOT) for rank in range(workers)]
        for rank in ranks:
            stack.enter_context(rank)
            stack.callback(rank.kill)
        if any(rank.wait() for rank in ranks):
            raise JobFailed("a worker of the benchmark has failed")
        with Client(cluster.address) as client:
            points = [point for update in client.watch() for point in update.points]
    return 1e3 * statistics.median(_round_seconds(points))


def time_peer(script: str, size: int, workers: int, rounds: int) -> float | None:
    """Return the milliseconds of another system's median round; None if it is not installed."""
    command = [sys.executable, str(ROOT / "benchmarks/peers" / script), *map(str, (size, workers, rounds))]
    done = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    if done.returncode:
        print(f"note: {script} has no result: {done.stderr.strip().splitlines()[-1:] or 'not installed'}")
        return None
    return float(json.loads(done.stdout.strip().splitlines()[-1])["median_ms"])


def compare_programs(size: int, workers: int, rounds: int, repeats: int) -> None:
    """Time pull and push beside a job and Ray, in turn, and print the medians."""
    timers: dict[str, Callable[[int, int, int], float | None]] = {
        "job, gradient in place": lambda *numbers: time_rounds(*numbers).median_ms,
        "job, own array": time_own_gradient,
        "ps.connect": partial(time_program, "connect"),
        "unary calls": partial(time_program, "unary"),
        "Ray": partial(time_peer, "ray_actors.py"),
    }
    runs = [{name: timer(size, workers, rounds) for name, timer in timers.items()} for _ in range(repeats)]
    print(f"{size:,} parameters, {workers} workers, {repeats} runs of {rounds} rounds")
    for name in timers:
        if times := [ms for run in runs if (ms := run[name]) is not None]:
            print(f"{name:24}median {statistics.median(times):.3f} ms, from {min(times):.3f} to {max(times):.3f}")
        else:
            print(f"{name:24}no result")


def constant_job(size: int, shards: int, **sections: Mapping[str, object]) -> Job:
    """Return a job whose model has `size` parameters and a constant gradient."""
    return Job.from_dict(
        {
            "task": {"use": f"{constant.__file__}:Constant", "options": {"size": size}},
            "data": {"source": f"{constant.__file__}:rows", "shards": shards, "batch_size": 1, "batch_of": "shard"},
            "optimizer": {"learning_rate": 0.01},
            **sections,
        }
    ).with_all_set()


def main(
    size: Annotated[int, typer.Option(help="Number of float32 parameters.")] = 1_000_000,
    workers: Annotated[int, typer.Option(help="Number of worker processes, with one shard each.")] = 2,
    rounds: Annotated[int, typer.Option(help="Number of synchronous rounds.")] = 200,
    servers: Annotated[int, typer.Option(help="Number of server processes that share the parameters.")] = 1,
    transport: Annotated[
        str, typer.Option(help="shm (shared memory), stream (TCP) or auto (shm if possible).")
    ] = "auto",
    wire: Annotated[
        str,
        typer.Option(help="Codec. full: none. bf16: in both directions. int8: for gradients only."),
    ] = "full",
    programs: Annotated[
        bool, typer.Option("--programs", help="Compare ps.connect and the unary calls with a job and with Ray.")
    ] = False,
    repeats: Annotated[int, typer.Option(help="With --programs: the number of runs of each.")] = 5,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Time a synchronous round: push gradients, update the parameters, pull them.

    The time to compute gradients is not included. More workers pay off only if computing a gradient takes longer than a
    round.
    """
    if programs:
        if (servers, transport, wire, as_json) != (1, "auto", "full", False):
            raise typer.BadParameter("--programs cannot be combined with --servers, --transport, --wire or --json")
        compare_programs(size, workers, rounds, repeats)
        return
    found = time_rounds(size, workers, rounds, transport, wire, servers)
    sockets_ms = 1e3 * sorted(time_sockets(size, workers, rounds))[rounds // 2]
    if as_json:
        print(
            json.dumps({"size": size, "workers": workers, "rounds": rounds, **asdict(found), "sockets_ms": sockets_ms})
        )
        return
    print(f"{size:,} parameters, {workers} workers, {transport}, {rounds} rounds")
    print(f"round         median {found.median_ms:.3f} ms, p10 {found.p10_ms:.3f}, p90 {found.p90_ms:.3f}")
    print(f"bare sockets  median {sockets_ms:.3f} ms, float32 over TCP")
    print(f"messages      {found.bytes_pushed:,.0f} bytes pushed and {found.bytes_pulled:,.0f} pulled in a round")


if __name__ == "__main__":
    typer.run(main)
