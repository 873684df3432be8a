"""Recomputes a recorded run and compares losses and hashes, for `paramserver verify`.

The record has the order of the gradients, the versions of θ at which they were computed, and their sample counts. The
recomputation uses nothing else of the run: it computes each gradient at its own θ.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.client.client import AppliedGradient, Origin, check_version
from paramserver.client.local.in_process import initialise
from paramserver.client.privacy import refuse_repeats
from paramserver.client.run_directory import own_record
from paramserver.data.user.access import Access, restricted
from paramserver.server.engine.events import Apply, GradientHeader
from paramserver.server.job.run import Run
from paramserver.server.parameters.embeddings.tablestore import TableStore
from paramserver.server.storage.provenance import Origins, origin_of
from paramserver.server.storage.snapshot import Snapshot, hash_parameters
from paramserver.server.storage.state_directory import read_snapshots
from paramserver.wire.errors import ParamserverError, RequestError
from paramserver.wire.job import Job
from paramserver.wire.layout import Array, pack
from paramserver.worker.blas_threads import single_threaded_blas
from paramserver.worker.compute import GradientComputation, shard_gradient
from paramserver.worker.exchange.embedding_rows import Wanted
from paramserver.worker.methods import load_own_methods


@dataclass(frozen=True)
class Verification:
    """The comparison of a run with its recomputation."""

    #: No difference was found.
    same: bool
    #: The first difference, or that there is none, in one sentence.
    reason: str
    #: The first and the last version that were compared.
    start: int
    version: int
    #: Number of compared losses and of compared hashes.
    losses: int
    hashes: int
    #: The first version that differs; None if there is none.
    differs: int | None
    #: Hash of the last recomputed θ.
    theta_sha256: str

    def summary(self) -> dict[str, Any]:
        """Return what `paramserver verify --json` prints."""
        return asdict(self)


def state_of(run: Path) -> Path:
    """Return the state directory of a run directory, or `run` itself if it is a state directory.

    Raises:
        RequestError: if it is neither.
    """
    for folder in (run / "state", run):
        if (folder / "server.json").exists():
            return folder
    raise RequestError(f"{run} is neither a state directory nor a run directory that has one")


def verify(
    run: str | Path,
    base: str | Path | None = None,
    start: int = 0,
    to: int | None = None,
    progress: Callable[[int], None] = lambda _: None,
) -> Verification:
    """Recompute a run and compare it with the record.

    Args:
        run: a run directory or a state directory.
        base: directory for relative paths of the job; by default as in the run. Another user's run loads code only if
            `base` is given, and only from there.
        start: 0, or the version of an existing snapshot.
        to: the last version; by default the newest in the record.
        progress: called with each recomputed version.

    Raises:
        RequestError: if the run cannot be recomputed.
    """
    path = Path(run)
    folder = state_of(path)
    with closing(Origins(folder)) as origins, single_threaded_blas():
        refuse_repeats(origins.job.privacy, "verify")
        wire = origins.job.wire
        if (wire.push, wire.pull) != ("full", "full"):
            raise RequestError(
                f"a job with wire.push = {wire.push!r} and wire.pull = {wire.pull!r} cannot be recomputed; both "
                "must be 'full'"
            )
        with _trusted(path, origins.job, base) as root:
            load_own_methods(origins.job, root)
            recomputation = _Recomputation(origins, folder, root, start)
            return recomputation.compare(origins.newest if to is None else to, progress)


@contextmanager
def _trusted(run: Path, job: Job, base: str | Path | None) -> Iterator[Path]:
    """Return where the job's paths start; in the block, another user's job loads code only from a given base."""
    own = own_record(run)
    if own is not None and job == own.job:
        yield Path(own.origin.base if base is None else base).resolve()
        return
    root = Path(base or ".").resolve()
    with restricted(Access(root, runs_code=base is not None)):
        yield root


class _Recomputation:
    """A run in this process that applies gradients in the recorded order."""

    def __init__(self, origins: Origins, folder: Path, base: Path, start: int) -> None:
        self._origins = origins
        self._folder = folder
        self._policies = origins.policies()
        self._job = origins.job
        self._start = start
        self._computation = GradientComputation(origins.job, base)
        modes = {self._job.train.mode, *(train.mode for _, train in self._policies)}
        if self._computation.tables and modes != {"sync"}:
            raise RequestError(
                "a job with tables can be recomputed only if it was always in mode 'sync', found "
                f"{', '.join(sorted(modes))}: in other modes the record lacks the versions of pulled rows"
            )
        if start:
            run = Run("job", self._policy(start), {}, time.monotonic, term=0)
            run.restore(_snapshot(folder, start))
            assert run.stats is not None
            self._computation.prepare(run.stats, run.moments)
        else:
            run, self._computation = initialise(self._policy(0), base)
        assert run.store is not None
        self._store, self._tables = run.store, run.store.tables
        self._layout = self._store.layout
        #: θ of older versions that later gradients need.
        self._window: dict[int, Array] = {}
        self._last_uses = origins.last_uses(start)

    def compare(self, to: int, progress: Callable[[int], None]) -> Verification:
        """Recompute the versions up to `to`. Stop at the first difference."""
        hashes = self._origins.hashes()
        version, losses, compared = self._start, 0, 0
        self._keep(version)
        fault, differs = "", None
        if version in hashes:
            compared, fault = 1, self._hash_fault(hashes[version])
        for update in () if fault else self._updates(to):
            version = update.version
            fault = self._make(update)
            losses += len(update.gradients)
            if not fault and version in hashes:
                compared, fault = compared + 1, self._hash_fault(hashes[version])
            if fault:
                break
            self._keep(version)
            progress(version)
        if not fault and self._job.optimizer.searches and version == self._origins.newest and version + 1 in hashes:
            # The job ended with the best θ of its search, which needs no new gradients.
            version += 1
            self._store.settle(version)
            compared, fault = compared + 1, self._hash_fault(hashes[version])
        if fault:
            differs = version
        reason = fault or f"versions {self._start} to {version} are as recorded"
        return Verification(not fault, reason, self._start, version, losses, compared, differs, self._hash())

    def _updates(self, to: int) -> Iterator[Apply]:
        expected = self._start + 1
        for update in self._origins.updates(self._start, to):
            if update.version != expected:
                raise RequestError(
                    f"{self._origins.why_unknown(expected)}. To verify later versions, start at a snapshot with --from "
                    f"VERSION; there are: {_named(_snapshots(self._folder))}"
                )
            expected += 1
            policy = self._policy(update.version - 1)
            if policy.train != self._job.train:
                self._job = policy
                self._store.switch_policy(policy)
            yield update

    def _make(self, update: Apply) -> str:
        """Compute the gradients of an update and apply them. Describe the first wrong loss, if there is one."""
        for header in update.gradients:
            loss, flat = self._compute(header)
            if loss != header.loss:
                return (
                    f"version {update.version}: the loss of shard {header.shard}, step {header.step} is {loss!r}, "
                    f"recorded is {header.loss!r}"
                )
            self._store.replay(header.shard, flat)
        self._store.apply(update.version, update.step, update.gradients)
        return ""

    def _compute(self, header: GradientHeader) -> tuple[float, Array]:
        theta = self._layout.views(self._theta_at(header.version))
        flat = np.empty(self._layout.size, self._layout.dtype)
        views = self._layout.views(flat)
        if self._store.tables is not None:
            return self._compute_with_rows(self._store.tables, header, theta, flat)
        gradient = shard_gradient(self._computation, theta, header.shard, header.step, views)
        pack(gradient.arrays, views, scale=gradient.samples)
        return gradient.loss, flat

    def _compute_with_rows(
        self, tables: TableStore, header: GradientHeader, theta: dict[str, Array], flat: Array
    ) -> tuple[float, Array]:
        """Compute a gradient of a job with embedding tables, and hold its rows for the update."""
        views = self._layout.views(flat)
        wanted = [(name, Wanted.of(keys)) for name, keys in self._computation.keys(header.shard, header.step).items()]
        rows = {name: w.spread(tables.rows_of(number, w.keys)) for number, (name, w) in enumerate(wanted)}
        gradient = shard_gradient(self._computation, theta | rows, header.shard, header.step, views)
        arrays, scale = gradient.arrays, gradient.samples
        pack(arrays, views, scale=scale)
        tables.hold(header.shard, {n: (w.keys, w.gather(arrays[name], scale)) for n, (name, w) in enumerate(wanted)})
        return gradient.loss, flat

    def _theta_at(self, version: int) -> Array:
        if version == self._store.version:
            return self._store.theta
        try:
            return self._window[version]
        except KeyError:
            raise RequestError(
                f"a gradient was computed at version {version}: start there, or at an earlier snapshot"
            ) from None

    def _keep(self, version: int) -> None:
        """Keep a copy of θ until the last gradient that needs it."""
        if self._last_uses.get(version, 0) > version + 1:
            self._window[version] = self._store.theta.copy()
        for old in [v for v in self._window if self._last_uses[v] <= version]:
            del self._window[old]

    def _policy(self, version: int) -> Job:
        """Return the job with the policy of the update that follows `version`."""
        trains = [train for since, train in self._policies if since <= version]
        return self._origins.job.model_copy(update={"train": trains[-1]}) if trains else self._origins.job

    def _hash(self) -> str:
        return hash_parameters(self._store)

    def _hash_fault(self, expected: str) -> str:
        found = self._hash()
        return "" if found == expected else f"version {self._store.version}: θ has hash {found}, recorded is {expected}"


def _snapshot(folder: Path, version: int) -> Snapshot:
    found = _snapshots(folder)
    if version not in found:
        raise RequestError(f"there is no snapshot of version {version} in {folder}; there are: {_named(found)}")
    return found[version]


def _snapshots(folder: Path) -> dict[int, Snapshot]:
    """Return the snapshots that hold parameters, by version."""
    return {snapshot.version: snapshot for snapshot in read_snapshots(folder) if snapshot.parameters is not None}


def _named(snapshots: dict[int, Snapshot]) -> str:
    return ", ".join(map(str, sorted(snapshots))) or "none"


def read_origin(run: str | Path, version: int) -> Origin:
    """Return the gradients that made a version, by shard, and the hash of its θ if it was recorded.

    Raises:
        RequestError: if the version is not recorded.
    """
    check_version(version)
    update, theta_hash = origin_of(state_of(Path(run)), version)
    made = [AppliedGradient(g.shard, g.step, g.worker, g.samples, g.loss, g.version) for g in update.gradients]
    return Origin(version, made, theta_hash)


def hash_of(run: str | Path, version: int, base: str | Path | None = None) -> str:
    """Recompute the hash of θ of a version.

    Raises:
        ParamserverError: if the run cannot be recomputed up to the version.
    """
    found = verify(run, base, to=version)
    if not found.same or found.version != version:
        raise ParamserverError(found.reason)
    return found.theta_sha256
