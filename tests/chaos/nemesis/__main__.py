"""Injects faults into a training on three machines, and checks that it ends as an undisturbed one does.

    python -m tests.chaos.nemesis all                        # every workload with five seeds, side by side
    python -m tests.chaos.nemesis loop --seeds 7             # six faults that follow from the seed
    python -m tests.chaos.nemesis servers cut:1:20 wipe:0:5+kill:client2 off:2:5@last

It needs Linux with nftables. If `py-spy` is installed, the stacks of a run that hangs are saved.

Workloads:
    job      a job file; a server on machine 0, a worker on each machine, and a second job in the queue
    servers  the same with a server on every machine, and `work --processes 2`
    loop     a program, which is a PyTorch loop; `paramserver launch` on each machine, with the server on machine 0

A fault is KIND:TARGET[:SECONDS], and A+B injects two at once. A TARGET is a machine (0, 1, 2), `all`, or a role on
a machine: server0, worker1, job1, child1, client2, launch0, rank1.
    kill, freeze     SIGKILL, and the command is repeated after SECONDS; SIGSTOP
    off, wipe        the machine loses power without closing a connection, and boots with its disk or with a new one
    cut, deaf, mute  no packet passes; none arrives at the machine; none leaves it
    hole             the machine's open connections go silent, while new ones work
    loss, slow       2 % of its packets are lost; it computes eight times slower
    full, fulltmp    the disk of its state and run directories is full; so is its temporary folder
    flip, truncate   its newest saved state is damaged. Combine this with `kill` or `off`
A fault begins when the training has recovered from the one before, unless it ends with
    @recovery        up to 3 s after the repair of the one before
    @last, @validation, @save    in the last step; in a program's last validation; while the result is saved

The exit status is 1 if a check fails. `stall` is the time without a new step, `late` is its part after the repair, and
`rejoin` is the time from the repair until every machine computes again. Unlike a real power failure, `off` keeps data
that was written but not synced.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.machines import Network
from tests.chaos.nemesis.schedule import random_schedule, steps_for
from tests.chaos.nemesis.trial import Trial
from tests.chaos.nemesis.workloads import WORKLOADS, Workload

#: Trials start this far apart, because starting takes much more CPU than training.
_APART_S = 15


def main() -> None:
    """Run each trial in a process with its own mounts, and print the verdicts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("workload", help="all, or some workloads with commas between them")
    parser.add_argument("faults", nargs="*", help="default: a random schedule; `none`: no fault")
    parser.add_argument("--seeds", help="such as 1,2,3; default: 1 to 5 for `all`, otherwise 1")
    parser.add_argument("--parallel", type=int, default=5, help="trials at the same time")
    parser.add_argument("--count", type=int, default=6, help="faults in a random schedule")
    parser.add_argument("--longest", type=int, default=40, help="seconds of a random fault")
    parser.add_argument("--bound", type=int, default=150, help="seconds without progress that count as a hang")
    parser.add_argument("--steps", type=int, help="a multiple of 20; default: enough for the schedule")
    parser.add_argument("--processes", type=int, default=1, help="ranks of a program on each machine")
    parser.add_argument("--save-every", type=int, default=5, help="seconds between saved states")
    parser.add_argument("--logs", type=Path, default=Path("runs", time.strftime("%Y%m%d-%H%M%S-nemesis")))
    parser.add_argument("--trial", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_intermixed_args()
    if options.trial:
        sys.exit(not _run_trial(options.trial[0], int(options.trial[1]), options))
    workloads = WORKLOADS if options.workload == "all" else options.workload.split(",")
    if unknown := [name for name in workloads if name not in WORKLOADS]:
        parser.error(f"there is no workload {unknown[0]!r}")
    seeds = options.seeds or ("1,2,3,4,5" if options.workload == "all" else "1")
    trials = [(workload, seed) for seed in seeds.split(",") for workload in workloads]
    print(f"logs are in {options.logs}", flush=True)

    def passes(number: int) -> bool:
        time.sleep(_APART_S * number * (number < options.parallel))
        folder = options.logs / "-".join(trials[number])
        folder.mkdir(parents=True)
        unshare = ["unshare", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
        trial = [sys.executable, "-m", __package__, *sys.argv[1:], "--logs", options.logs, "--trial", *trials[number]]
        with (folder / "trial.log").open("w+", encoding="utf-8") as log:
            shown = log if trials[1:] else None
            status = subprocess.run([*unshare, *trial], stdout=shown, stderr=shown, check=False).returncode
            log.seek(0)
            for verdict in log.readlines()[-1:]:
                print(f"{folder.name:10} {verdict}", end="", flush=True)
        return status == 0

    with ThreadPoolExecutor(options.parallel) as pool:
        passed = sum(pool.map(passes, range(len(trials))))
    print(f"{passed} of {len(trials)} trials have passed")
    sys.exit(passed < len(trials))


def _run_trial(name: str, seed: int, options: argparse.Namespace) -> bool:
    schedule = options.faults or random_schedule(name, seed, options.count, options.longest)
    schedule = [entry for entry in schedule if entry != "none"]
    workload = Workload(name, options.steps or steps_for(schedule), options.processes, options.save_every)
    print(f"{name}, seed {seed}, {workload.steps} steps:", *schedule, flush=True)
    with Network(options.logs.absolute() / f"{name}-{seed}") as network:
        return Trial(network, workload, seed, options.bound).run(schedule)


if __name__ == "__main__":
    main()
