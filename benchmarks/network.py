"""Times synchronous steps between machines, compared with gloo's all-reduce: `python -m benchmarks.network --help`.

The machines are those of `benchmarks.machines`. The model sleeps instead of computing, so the links set the pace. The
servers run on the first machines, which have workers like the others. Everything is encrypted, except for gloo.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from functools import cache
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.deployment import Deployment
from benchmarks.machines import Machine, Network, Traffic, Unavailable
from benchmarks.page import ROOT, environment, number, table, write_between
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.job.schema import Job
from paramserver.wire.security.keys import KEY_VARIABLE, new_key

PAGE = ROOT / "docs/performance.md"

#: Number of steps that are not timed.
WARM_UP = 2


@dataclass(frozen=True, slots=True)
class Setup:
    """What is measured; `HELP` explains the fields."""

    machines: int = 4
    workers: int = 1
    shards: int = 0
    servers: int = 1
    mbit: float = 200.0
    size: int = 1_000_000
    compute: float = 0.1
    codec: str = "full"
    slow_mbit: float = 0.0
    steps: int = 12
    any_shards: bool = False

    @property
    def all_shards(self) -> int:
        """The number of shards."""
        return self.shards or self.machines * self.workers

    @property
    def label(self) -> str:
        """Machines × workers."""
        return f"{self.machines} × {self.workers}"


HELP = {
    "machines": "number of machines",
    "workers": "computing processes on each machine",
    "shards": "number of shards; 0: one for each computing process",
    "servers": "number of machines with a server",
    "mbit": "Mbit/s of each link, in each direction",
    "size": "number of float32 parameters",
    "compute": "seconds for the gradient of one shard",
    "codec": "full or bf16, in both directions",
    "slow_mbit": "add a machine with one worker on a link of this rate; implies --any-shards",
    "steps": "number of timed steps",
    "any_shards": "let the server deal out the shards; otherwise each machine has an equal range",
}


@dataclass(frozen=True, slots=True)
class Measured:
    """The median step time, the busiest link's one-way traffic per step in model sizes, and the job's time."""

    step_s: float
    busiest_link: float
    job_s: float = 0.0


def job_of(setup: Setup, steps: int) -> Job:
    """Return the job of a set-up."""
    return Job.from_dict(
        {
            "task": {"use": "sleeper.py:Sleeper", "options": {"size": setup.size, "seconds": setup.compute}},
            "data": {
                "source": "sleeper.py:rows",
                "shards": setup.all_shards,
                "batch_size": setup.all_shards,
                "batch_of": "shard",
            },
            "optimizer": {"learning_rate": 0.001},
            "train": {"steps": steps},
            "wire": {"push": setup.codec, "pull": setup.codec},
            "server": {"servers": setup.servers},
        }
    ).with_all_set()


def ours(setup: Setup, options: Sequence[str] = ()) -> Measured:
    """Measure paramserver. `options` are added to every `paramserver work`."""
    with TemporaryFolder() as folder, Network(folder) as network:
        machines = [network.add(setup.mbit) for _ in range(setup.machines)]
        with Deployment(machines[: setup.servers], folder, ROOT / "benchmarks") as deployment:
            for index, machine in enumerate(machines):
                first, end = (setup.all_shards * each // setup.machines for each in (index, index + 1))
                own = ["--shards", ",".join(map(str, range(first, end)))]
                is_free = setup.any_shards or setup.slow_mbit
                deployment.work(machine.name, machine, setup.workers, [*([] if is_free else own), *options])
            if setup.slow_mbit:
                deployment.work("slow", network.add(setup.slow_mbit), 1, options)
            deployment.wait_for_workers()
            # The long job comes first, so that its time includes what the server has to learn about the workers.
            traffic, began = [_traffic(machines)], time.monotonic()
            points = deployment.train(job_of(setup, WARM_UP + setup.steps)).points
            job_s = time.monotonic() - began
            traffic.append(_traffic(machines))
            deployment.train(job_of(setup, WARM_UP))
            traffic.append(_traffic(machines))
    # The difference between the two jobs leaves out the bytes of the first parameters.
    counts = [middle.since(start).since(end.since(middle)) for start, middle, end in zip(*traffic, strict=True)]
    times = [later.seconds - earlier.seconds for earlier, later in pairwise(points[WARM_UP - 1 :])]
    return Measured(statistics.median(times), max(map(max, counts)) / setup.steps / (4 * setup.size), job_s)


def gloo(setup: Setup) -> Measured | None:
    """Measure gloo with one rank for each computing process, in float32; None if PyTorch is not installed."""
    return _gloo(replace(setup, shards=setup.all_shards, servers=1, codec="full", slow_mbit=0.0, any_shards=False))


@cache
def _gloo(setup: Setup) -> Measured | None:
    if find_spec("torch") is None:
        return None
    world, steps = setup.machines * setup.workers, WARM_UP + setup.steps
    script = ROOT / "benchmarks/peers/gloo_rank.py"
    command = [sys.executable, script, setup.size, setup.compute * setup.shards / world, steps]
    with TemporaryFolder() as folder, Network(folder) as network:
        machines = [network.add(setup.mbit) for _ in range(setup.machines)]
        env = {"WORLD_SIZE": str(world), "MASTER_ADDR": machines[0].host, "MASTER_PORT": "29500"}
        env |= {"GLOO_SOCKET_IFNAME": "eth0", "TORCH_CPP_LOG_LEVEL": "ERROR"}
        ranks = [
            machines[rank // setup.workers].start(command, env | {"RANK": str(rank)}, stdout=subprocess.PIPE)
            for rank in range(world)
        ]
        step_s = float(ranks[0].communicate(timeout=1800)[0])
        return Measured(step_s, max(map(max, _traffic(machines))) / steps / (4 * setup.size))


def _traffic(machines: Sequence[Machine]) -> list[Traffic]:
    return [machine.traffic() for machine in machines]


def beside_gloo(base: Setup) -> list[str]:
    """Return the table of steps with a server on each machine."""
    body = []
    for machines, workers in ((2, 1), (4, 1), (4, 2), (8, 1)):
        setup = replace(base, machines=machines, workers=workers, servers=machines)
        theirs, full, half = gloo(setup), ours(setup), ours(replace(setup, codec="bf16"))
        cells = [setup.label, number(theirs.step_s) if theirs else "–"]
        for found in (full, half):
            cells += [number(found.step_s), f"{found.step_s / theirs.step_s:.2f}" if theirs else "–"]
        body.append([*cells, f"{full.busiest_link:.2f}", f"{theirs.busiest_link:.2f}" if theirs else "–"])
        print(*body[-1], sep="  ", file=sys.stderr)
    head = ["machines × workers", "gloo, s", "a server on each, s", "ratio", "with bf16, s", "ratio"]
    return table([*head, "busiest link, models", "of gloo"], body)


def one_server(base: Setup) -> list[str]:
    """Return the table of bytes with one server."""
    body = []
    for workers, each in ((1, 1), (2, 1), (4, 1), (1, 4), (2, 4)):
        setup = replace(base, workers=workers, shards=base.machines * workers * each, compute=base.compute / each)
        found = ours(setup)
        body.append([setup.label, str(setup.shards), number(found.step_s), f"{found.busiest_link:.2f}"])
        print(*body[-1], sep="  ", file=sys.stderr)
    return table(["machines × workers", "shards", "one server, s", "busiest link, models"], body)


def slow_machine(base: Setup) -> list[str]:
    """Return the table of a job of about a minute, without and with a machine on a link that is 100 times slower."""
    setup = replace(base, machines=2, shards=4, any_shards=True)
    setup = replace(setup, steps=round(60 / ours(setup).step_s))
    without, added = ours(setup), ours(replace(setup, slow_mbit=setup.mbit / 100))
    cells = [str(WARM_UP + setup.steps), number(without.job_s), number(added.job_s)]
    head = ["steps", "2 machines, s", f"with a third at {setup.mbit / 100:g} Mbit/s, s", "ratio"]
    return table(head, [[*cells, f"{added.job_s / without.job_s:.2f}"]])


def main() -> None:
    """Measure one set-up and print a JSON object, or all and print the tables."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.network", description=__doc__)
    for field in fields(Setup):
        kind: Any = {"action": "store_true"} if field.default is False else {"type": type(field.default)}
        option, text = field.name.replace("_", "-"), f"{HELP[field.name]} (default: %(default)s)"
        parser.add_argument(f"--{option}", default=field.default, help=text, **kind)
    parser.add_argument("--no-gloo", action="store_true", help="measure only paramserver")
    parser.add_argument("--all", action="store_true", help=f"measure the set-ups of docs/{PAGE.name}")
    parser.add_argument("--write", action="store_true", help="as --all, and put the tables into that page")
    parser.add_argument("work", nargs="*", help="after --: options for every `paramserver work`")
    chosen = parser.parse_args()
    setup = Setup(**{field.name: getattr(chosen, field.name) for field in fields(Setup)})
    os.environ[KEY_VARIABLE] = new_key()
    # The client completes a job, for which it loads the model.
    os.chdir(Path(__file__).parent)
    if chosen.all or chosen.write:
        where = environment()
        lines = [*beside_gloo(setup), "", *one_server(setup), "", *slow_machine(setup), "", where]
        print("\n".join(lines))
        if chosen.write:
            write_between(PAGE, "network", lines)
        return
    found = asdict(ours(setup, chosen.work))
    if not chosen.no_gloo and (theirs := gloo(setup)):
        found |= {"gloo_step_s": theirs.step_s, "gloo_busiest_link": theirs.busiest_link}
        found["ratio"] = found["step_s"] / theirs.step_s
    print(json.dumps({name: round(value, 3) for name, value in found.items()}))


if __name__ == "__main__":
    try:
        main()
    except Unavailable as error:
        sys.exit(f"error: {error}")
