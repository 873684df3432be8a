"""The ranks, and an observer that reads θ and asks for snapshots. They record what they see, and judge nothing.

θ has one tensor for each server, called a block. All blocks get the same gradient, which has these parts:

    ids      one cell for each rank and step. A push adds its random id to its own cell
    weights  the same cells. A push adds 1, which momentum then multiplies. So ids / weights is the id
    chain    one value, whose gradient depends on its pulled value. It tests the bits of sync
    origin   a random number in `init`, which differs between processes. No push changes it
    padding  every push adds 1 to each value

The table has a row for each cell, to which a push adds its id, and counters, which every push treats like padding.
The large table begins with rows of zeros. Each belongs to a cell, and a push adds its id to all rows of its cell.
"""

from __future__ import annotations

import faulthandler
import itertools
import json
import logging
import math
import os
import secrets
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

import paramserver as ps
from tests.chaos.history.check import chain_gradient
from tests.chaos.history.events import History
from tests.chaos.history.scenario import JOBS, MAX_STEPS, RANKS, STALENESS, Gate, Scenario

CELLS = RANKS * MAX_STEPS
CHAIN, ORIGIN, PADDING = range(2 * CELLS, 2 * CELLS + 3)
#: The keys of the table: first the cells, then enough counters for every server to have some.
KEYS = np.arange(CELLS + 16)
#: The rows of the large table on each server, and their values. They take 18 MB.
LARGE_ROWS = 36_000
LARGE_DIM = 64
STEP_S = 0.06


def describe(theta: dict[str, Any], rows: Any) -> dict[str, Any]:
    """Return θ and the rows of `KEYS` as the history stores them. Of equal values, it keeps the lowest and highest."""
    blocks = [
        {
            "ids": block[:CELLS].reshape(RANKS, -1).tolist(),
            "weights": block[CELLS:CHAIN].reshape(RANKS, -1).tolist(),
            "chain": block[CHAIN],
            "origin": block[ORIGIN],
            "padding": [block[PADDING:].min(), block[PADDING:].max()],
        }
        for name, block in theta.items()
        if name.startswith("block")
    ]
    if rows is None:
        return {"blocks": blocks}
    table: dict[str, Any] = {
        "ids": rows[:CELLS].reshape(RANKS, -1).tolist(),
        "counters": [rows[CELLS:].min(), rows[CELLS:].max()],
    }
    if "large.rows" in theta:
        by_cell = theta["large.rows"].reshape(-1, RANKS, MAX_STEPS, LARGE_DIM)
        table["large"] = [by_cell.min(axis=(0, 3)).tolist(), by_cell.max(axis=(0, 3)).tolist()]
    return {"blocks": blocks, "table": table}


def random_id() -> int:
    return 1 + secrets.randbelow(2**36)


class Program(logging.Handler):
    """One process of a run. It is also the handler that records the warnings of the library."""

    def __init__(self, folder: Path, address: str, name: str) -> None:
        super().__init__(logging.WARNING)
        self.scenario = Scenario(**json.loads((folder / "scenario.json").read_text(encoding="utf-8")))
        self.history = History(folder)
        self.address = address
        self.process = name
        self.large_keys = np.arange(LARGE_ROWS * self.scenario.servers * self.scenario.has_large_table)
        self.warnings: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.warnings.append(record.getMessage())
        self.record("warning", text=record.getMessage())

    def record(self, kind: str, **fields: Any) -> None:
        self.history.record(kind, process=self.process, **fields)

    def run_rank(self, rank: int) -> None:
        """Train the jobs that this rank has not finished, and connect again after an error."""
        while (job := len(self.history.find("result", process=self.process))) < len(JOBS):
            began = time.monotonic()
            try:
                self.train(rank, job)
            except ps.ParamserverError as error:
                self.record("error", began=began, type=type(error).__name__, text=str(error))
                # A job fails if a server has no descriptor for its first θ. The error advises this.
                if "paramserver resume" in str(error):
                    with suppress(ps.ParamserverError), ps.Client(self.address.split(",")[0]) as client:
                        client.resume(JOBS[job][0])
                time.sleep(0.5)

    def train(self, rank: int, job: int) -> None:
        name, steps = JOBS[job]
        began = time.monotonic()
        with self.connect(rank, name, steps) as server:
            self.stop_at(Gate("connect", rank, job))
            self.record("connected")
            for step in server.steps():
                theta = server.pull()
                rows = self.pull_rows(server)
                time.sleep(STEP_S)
                self.stop_at(Gate("step", rank, job, step))
                push_id = random_id()
                is_shared = "/memfd:" in Path("/proc/self/maps").read_text(encoding="utf-8")
                fields = {"job": name, "rank": rank, "step": step, "id": push_id, "loop": began}
                self.record("push", **fields, is_shared=is_shared, **describe(theta, rows))
                self.warnings = []
                server.push(self.gradient(theta, rank, step, push_id))
                if not any("does not count" in text for text in self.warnings):
                    self.record("pushed", **fields)
            self.stop_at(Gate("last read", rank, job))
            result = describe(server.pull(), self.pull_rows(server))
            # The loop has already fetched the dense result. This call has to return too, even without a table.
            ps.read(self.address, name, timeout_s=math.inf)
            self.record("result", job=name, steps=steps, began=began, warnings=server.warnings, **result)

    def connect(self, rank: int, name: str, steps: int) -> ps.Connection:
        scenario = self.scenario
        block = np.zeros(PADDING + scenario.padding)
        block[ORIGIN] = random_id()
        self.record("init", job=name, origin=block[ORIGIN])
        init = {f"block{number}": block for number in range(scenario.servers)}
        tables = {"table": ps.Table(1)} if scenario.has_table else {}
        if scenario.has_large_table:
            tables["large"] = ps.Table(LARGE_DIM)
            init |= {"large.keys": self.large_keys, "large.rows": np.zeros((self.large_keys.size, LARGE_DIM))}
        return ps.connect(
            self.address,
            name,
            rank=rank,
            workers=RANKS,
            init=init,
            tables=tables or None,
            steps=steps,
            finished_ok=True,
            repeat=scenario.repeat,
            mode=scenario.mode,
            staleness=STALENESS if scenario.mode == "ssp" else None,
            # This turns the mean of the gradients into their sum.
            learning_rate=RANKS,
            momentum=scenario.momentum,
            durability=scenario.durability,
            snapshot_every_s=0.25,
        )

    def pull_rows(self, server: ps.Connection) -> Any:
        return server.pull(rows={"table": KEYS})["table"] if self.scenario.has_table else None

    def gradient(self, theta: dict[str, Any], rank: int, step: int, push_id: int) -> dict[str, Any]:
        cell = rank * MAX_STEPS + step
        gradient: dict[str, Any] = {}
        for name, block in theta.items():
            gradient[name] = values = np.zeros_like(block)
            values[cell] = -push_id
            values[CELLS + cell] = -1
            values[CHAIN] = chain_gradient(block[CHAIN], rank, step)
            values[PADDING:] = -1
        if self.scenario.has_table:
            keys = np.append(KEYS[CELLS:], cell)
            gradient["table"] = keys, np.where(keys == cell, -push_id, -1.0)[:, None]
        if self.scenario.has_large_table:
            keys = self.large_keys[cell::CELLS]
            gradient["large"] = keys, np.full((keys.size, LARGE_DIM), -float(push_id))
        return gradient

    def stop_at(self, gate: Gate) -> None:
        """If an incident is due here, stop all threads of this process until the runner continues it."""
        for number, (place, *_) in enumerate(self.scenario.incidents):
            if Gate(*place) == gate and not self.history.find("incident", number=number):
                self.record("gate", number=number)
                os.kill(os.getpid(), signal.SIGSTOP)

    def observe(self) -> None:
        """Act like a user at another terminal. A job may not exist yet, or not be running, so errors are normal."""
        # More snapshots of the same θ would hide the loss of the newest one.
        saved_counts = {RANKS * steps for _, steps in JOBS}
        for name in itertools.cycle(dict(JOBS)):
            # A client logs a warning only once, so each read has a new one.
            with suppress(ps.ParamserverError), ps.Client(self.address.split(",")[0], timeout_s=1) as client:
                push_count = int(np.count_nonzero(self.read(client, name)["block0"][:CELLS]))
                if push_count not in saved_counts:
                    saved_counts.add(push_count)
                    self.record("saved", job=name, version=client.checkpoint(name).version)
            time.sleep(0.4)

    def read(self, client: ps.Client, name: str) -> dict[str, Any]:
        began = time.monotonic()
        self.warnings = []
        theta, _ = client.pull(name)
        rows = None
        if self.scenario.has_table:
            rows = np.zeros((KEYS.size, 1))
            rows[theta["table.keys"]] = theta["table.rows"]
        self.record("read", job=name, began=began, warnings=self.warnings, **describe(theta, rows))
        return theta


if __name__ == "__main__":
    faulthandler.register(signal.SIGUSR1)
    program = Program(Path(sys.argv[1]), *sys.argv[2:])
    logging.getLogger().addHandler(program)
    if program.process == "observer":
        program.observe()
    else:
        program.run_rank(int(program.process.removeprefix("rank")))
