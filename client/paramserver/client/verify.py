"""Recomputes a recorded run and compares losses and hashes, for `paramserver verify`.

The record has the order of the gradients, the versions of θ at which they were computed, and their sample counts. The
recomputation uses nothing else from the run: it computes each gradient at a θ that it has recomputed itself.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from paramserver.client.connection.client import AppliedGradient, Origin, check_version
from paramserver.client.local.in_process import initialise
from paramserver.client.privacy import refuse_repeats
from paramserver.client.results.run_directory import own_record
from paramserver.data.user.access import Access, restricted
from paramserver.server.engine.events import Apply, GradientHeader
from paramserver.server.job.run import Run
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
    #: One sentence that describes the first difference, or says that there is none.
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


def state_of(run: Path) -> Path:
    """Return the state directory of a run directory, or `run` itself if it is a state directory.

    Raises:
        RequestError: if it is neither.
    """
    for folder in (run / "state", run):
        if (folder / "server.json").exists():
            return folder
    raise RequestError(f"{run} is neither a state directory nor a run directory that has one")


def verify(run: str | Path, base: str | Path | None = None, start: int = 0, to: int | None = None) -> Verification:
    """Recompute a run and compare it with the record.

    Args:
        run: a run directory or a state directory.
        base: directory for relative paths of the job; by default as in the run. Another user's run loads code only if
            `base` is given, and only from there.
        start: 0, or the version of an existing snapshot.
        to: the last version; by default the newest in the record.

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
            return recomputation.compare(origins.newest if to is None else to)


@contextmanager
def _trusted(run: Path, job: Job, base: str | Path | None) -> Iterator[Path]:
    """Yield the job's base directory. Within the block, another user's job loads code only from an explicit `base`."""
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
        self._store = run.store
        #: θ of older versions that later gradients need.
        self._window: dict[int, Array] = {}
        self._last_uses = origins.last_uses(start)
        self._hashes = origins.hashes()
        self._compared_hashes = 0

    def compare(self, to: int) -> Verification:
        """Recompute the versions up to `to`. Stop at the first difference."""
        version, losses = self._start, 0
        fault = self._check_hash(version)
        for update in () if fault else self._updates(to):
            self._keep(version)
            version = update.version
            losses += len(update.gradients)
            if fault := self._apply(update) or self._check_hash(version):
                break
        has_one_more = version == self._origins.newest and version + 1 in self._hashes
        if not fault and self._job.optimizer.searches and has_one_more:
            # The job ended with the best θ of its search, which needs no new gradients.
            version += 1
            self._store.settle(version)
            fault = self._check_hash(version)
        reason = fault or f"versions {self._start} to {version} are as recorded"
        differs, last_hash = version if fault else None, hash_parameters(self._store)
        return Verification(not fault, reason, self._start, version, losses, self._compared_hashes, differs, last_hash)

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

    def _apply(self, update: Apply) -> str:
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
        """Return the loss and the flat gradient. Gradients of embedding tables are held for the update."""
        layout, tables, shard, step = self._store.layout, self._store.tables, header.shard, header.step
        theta = layout.views(self._theta_at(header.version))
        flat = np.empty(layout.size, layout.dtype)
        views = layout.views(flat)
        if tables is not None:
            wanted = [(name, Wanted.of(keys)) for name, keys in self._computation.keys(shard, step).items()]
            theta = theta | {name: w.spread(tables.rows_of(n, w.keys)) for n, (name, w) in enumerate(wanted)}
        gradient = shard_gradient(self._computation, theta, shard, step, views)
        arrays, scale = gradient.arrays, gradient.samples
        pack(arrays, views, scale=scale)
        if tables is not None:
            tables.hold(shard, {n: (w.keys, w.gather(arrays[name], scale)) for n, (name, w) in enumerate(wanted)})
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

    def _check_hash(self, version: int) -> str:
        """Describe the difference if θ does not have the hash that was recorded for its version."""
        if version not in self._hashes:
            return ""
        self._compared_hashes += 1
        found, expected = hash_parameters(self._store), self._hashes[version]
        return "" if found == expected else f"version {version}: θ has hash {found}, recorded is {expected}"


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


def hash_of(run: str | Path, version: int) -> str:
    """Recompute the hash of θ of a version.

    Raises:
        ParamserverError: if the run cannot be recomputed up to the version.
    """
    found = verify(run, to=version)
    if not found.same or found.version != version:
        raise ParamserverError(found.reason)
    return found.theta_sha256
