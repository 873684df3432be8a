"""Formats each measurement as a line, and all of them as the tables of docs/performance.md."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import geometric_mean, median
from typing import NamedTuple

from benchmarks import page
from benchmarks.kvstore.cluster import Times
from benchmarks.kvstore.plan import Load, Setup

_NAMES = "values/tensors or rows x dim; servers, workers"
HEAD = (
    f"{'':55}milliseconds         |   divided by MXNet's        |\n"
    f"{_NAMES:51}    wall  server  worker |   wall server worker   both | bits"
)

_SYSTEMS = {"tcp": "plain TCP", "enc": "encrypted (MXNet is not)", "shm": "shared memory", "unary": "unary calls"}

#: The systems add in different orders, so their results differ by rounding.
_TOLERANCE = 1e-3


class Measurement(NamedTuple):
    """One load on one system."""

    setup: Setup
    load: Load
    system: str
    times: Times
    #: See `Cluster.result`.
    total: float
    bits: str
    #: The same load on MXNet; None if it has not run, or if this is MXNet.
    peer: Measurement | None

    @property
    def name(self) -> str:
        """The first column of its line."""
        return f"{self.setup}{self.load}"

    @property
    def round_trips(self) -> float:
        """The round trips for which a step waits; only for the section latency."""
        return (self.times.wall - self.load.overlap_ms) / self.setup.round_trip_ms

    @property
    def is_wrong(self) -> bool:
        """Whether the result differs from MXNet's when it should match."""
        if self.peer is None or self.setup.mode != "sync" or self.load.distribution == "new":
            return False
        return not abs(self.total - self.peer.total) <= _TOLERANCE * self.peer.total


def describe(found: Measurement) -> str:
    """Return the line of a measurement, without its name."""
    times = found.times
    ratios = ""
    if found.peer is not None:
        theirs = found.peer.times
        pairs = zip((*times, times.both), (*theirs, theirs.both), strict=True)
        ratios = "".join(f"{ours / peer:7.2f}" for ours, peer in pairs)
    bits = found.bits if found.setup.mode == "sync" and found.system != "mxnet" else ""
    trips = f"{found.round_trips:.1f} round trips" if found.setup.round_trip_ms else ""
    return f"{found.system:6}{''.join(f'{ms:8.2f}' for ms in times)} |{ratios:28} | {bits:7}{trips}"


def summary(runs: Sequence[Sequence[Measurement]]) -> list[str]:
    """Return the tables of processor time and of round trips, with medians over the runs."""
    return [*_processor_table(runs), *_round_trip_table(runs)]


def _processor_table(runs: Sequence[Sequence[Measurement]]) -> list[str]:
    #: By group and system, the geometric mean of each run.
    means: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for run in runs:
        ratios = defaultdict(list)
        for found in run:
            if found.peer is not None and not found.setup.round_trip_ms:
                for group in _groups_of(found):
                    ratios[group, found.system].append(found.times.both / found.peer.times.both)
        for (group, system), values in ratios.items():
            means[group][system].append(geometric_mean(values))
    body = [[group, *(_with_range(row.get(system, [])) for system in _SYSTEMS)] for group, row in means.items()]
    return [*page.table(["processor time / MXNet's", *_SYSTEMS.values()], body), ""] if body else []


def _groups_of(found: Measurement) -> list[str]:
    """Return the lines of the summary in which a measurement counts."""
    setup = found.setup
    if setup.section == "workers":
        return [f"{setup.size:,} values, {setup.workers} workers, `{setup.mode}`"]
    if setup.section == "dense":
        tensors = f" in {setup.tensors} tensors" if setup.tensors > 1 else ""
        return [f"{setup.size:,} values{tensors}, `{setup.mode}`"]
    if found.load.distribution == "new":
        return ["rows, new keys"]
    return [
        "rows, known keys",
        *([f"rows, known keys, {setup.servers} servers"] if setup.servers > 1 else []),
    ]


def _with_range(values: Sequence[float]) -> str:
    if len(values) < 2:
        return "".join(f"{value:.2f}" for value in values)
    return f"{median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def _round_trip_table(runs: Sequence[Sequence[Measurement]]) -> list[str]:
    columns = {
        ("mxnet", 1): "MXNet",
        ("mxnet", 2): "MXNet, 2 servers",
        ("enc", 1): "ours",
        ("enc", 2): "ours, 2 servers",
    }
    trips: dict[str, dict[tuple[str, int], list[float]]] = defaultdict(lambda: defaultdict(list))
    for found in (each for run in runs for each in run):
        setup = found.setup
        if setup.round_trip_ms and not found.load.overlap_ms:
            tables = "rows" if setup.tensors == 1 else f"rows of {setup.tensors} tables"
            step = f"{tables if setup.dim else 'dense'}, `{setup.mode}`"
            trips[step][found.system, setup.servers].append(found.round_trips)
    body = [
        [step, *(f"{median(row[key]):.1f}" if key in row else "" for key in columns)] for step, row in trips.items()
    ]
    return [*page.table(["round trips in a step", *columns.values()], body), ""] if body else []
