"""A language model on slow links: one machine alone, and four with an exchange in every step or with local steps.

python -m benchmarks.experiments.language_model [--ways alone local]

It needs PyTorch, and Linux with the rights for `benchmarks.machines`. Ways that do not run keep their earlier results.
"""

from __future__ import annotations

import argparse
import csv
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from benchmarks.deployment import Deployment
from benchmarks.machines import Machine, Network, Process
from benchmarks.page import ROOT, table
from paramserver.system.temporary import TemporaryFolder
from paramserver.wire.security.keys import KEY_VARIABLE, new_key

MACHINES, MBIT, LOCAL_STEPS = 4, 20, 25

#: The name of each way in the table, and the arguments of its script.
WAYS = {
    "alone": ("one machine", ["--shards", 1]),
    "every": ("four, an exchange in every step", []),
    "local": (f"four, {LOCAL_STEPS} local steps", ["--local-steps", LOCAL_STEPS]),
}

#: After each of these steps, another machine is killed and started again.
KILLS = (600, 1200)

RESULTS = ROOT / "benchmarks/experiments/results/language_model.csv"


class Training:
    """The script on some machines. All write to one log."""

    def __init__(self, log: Path, arguments: list[Any], server: str) -> None:
        self._log, self._arguments, self._server = log, arguments, server
        self.processes: dict[Machine, Process] = {}

    def start(self, machine: Machine) -> None:
        """Start the script on a machine."""
        command = [sys.executable, Path(__file__).with_name("train.py"), *self._arguments]
        with self._log.open("ab") as log:
            self.processes[machine] = machine.start(
                command, {"PARAMSERVER_SERVER": self._server}, stdout=log, stderr=log
            )

    def printed(self, key: str) -> list[dict[str, Any]]:
        """Return the lines of JSON that have a key."""
        lines = self._log.read_text(encoding="utf-8").splitlines()
        return [json.loads(line) for line in lines if line.startswith(f'{{"{key}"') and line.endswith("}")]

    def is_running(self) -> bool:
        """Return whether a process still runs. Raise `RuntimeError` if one has failed."""
        codes = [process.poll() for process in self.processes.values()]
        if any(codes):
            raise RuntimeError(f"the script has failed:\n{self._log.read_text(encoding='utf-8')[-3000:]}")
        return None in codes


def measure(way: str, more: list[str]) -> list[dict[str, Any]]:
    """Train in one way, and return a row for each epoch. Seconds count from the first step."""
    is_alone = way == "alone"
    with TemporaryFolder() as folder, Network(folder) as network, Deployment([network.add()], folder, folder) as server:
        server.client.status()
        machines = [network.add(MBIT) for _ in range(1 if is_alone else MACHINES)]
        training = Training(folder / "log", [*WAYS[way][1], *more], "" if is_alone else server.addresses[0])
        for machine in machines:
            training.start(machine)
        victims = [] if is_alone else [*zip(KILLS, machines, strict=False)]
        while training.is_running():
            if victims and any(line["step"] >= victims[0][0] for line in training.printed("step")):
                _, machine = victims.pop(0)
                machine.kill()
                machine.boot()
                training.start(machine)
            time.sleep(0.2)
        if len({line["digest"] for line in training.printed("digest")}) != 1:
            raise RuntimeError("the processes have ended with different models")
        print((folder / "log").read_text(encoding="utf-8"), file=sys.stderr)
        began = min(line["joined"] for line in training.printed("joined"))
        nbytes = 0 if is_alone else sum(sum(machine.traffic()) for machine in machines)
        return [
            {"way": way, "step": line["step"], "seconds": round(line["time"] - began, 1)}
            | {"loss": round(line["loss"], 4), "bytes of the run": nbytes}
            for line in training.printed("step")
        ]


def tell(rows: list[dict[str, Any]]) -> list[str]:
    """Return the table. The target is the worst final loss, so that every way reaches it."""
    runs = {way: own for way in WAYS if (own := [row for row in rows if row["way"] == way])}
    target, body = max(float(run[-1]["loss"]) for run in runs.values()), []
    for way, run in runs.items():
        last, reached = run[-1], next(row for row in run if float(row["loss"]) <= target)
        cells = f"{int(last['bytes of the run']) / 1e6:,.1f}", f"{float(last['loss']):.3f}", str(reached["step"])
        body.append([WAYS[way][0], *cells, *(f"{float(row['seconds']):.0f}" for row in (reached, last))])
    head = ["machines", "MB on all links", "final loss", f"steps to {target:.3f}", f"seconds to {target:.3f}"]
    return table([*head, "seconds in all"], body)


def main() -> None:
    """Run the command line. Unknown arguments go to the training script."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.experiments.language_model")
    parser.add_argument("--ways", nargs="*", choices=WAYS, default=list(WAYS))
    parser.add_argument("--out", type=Path, default=RESULTS, help="file of the results (default: %(default)s)")
    chosen, more = parser.parse_known_args()
    os.environ[KEY_VARIABLE] = new_key()
    new = [row for way in chosen.ways for row in measure(way, more)]
    earlier = csv.DictReader(chosen.out.read_text(encoding="utf-8").splitlines() if chosen.out.exists() else [])
    rows = [*(row for row in earlier if row["way"] not in chosen.ways), *new]
    with chosen.out.open("w", newline="", encoding="utf-8") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    print("\n".join(tell(rows)))


if __name__ == "__main__":
    main()
