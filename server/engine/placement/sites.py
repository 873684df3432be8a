"""Sites: decides which workers have which data, if each site has its own. See docs/privacy.md.

A site is known by a digest of its rows, not by its worker. So a restarted worker is recognised, two workers with the
same rows share one site, and the order of the sites, which affects rounding in θ, does not depend on who came first.

This module imports no grpc, no threading, no time and no random.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from paramserver.server.engine import events as ev
from paramserver.server.engine.leases import Leases
from paramserver.snapshots.engine_state import Site
from paramserver.wire.job.schema import Job

_MAX_NAMES_LISTED = 8


class Sites:
    """The sites of one job, which may have none. It sets `allowed_shards` of their workers in `leases`.

    Invariants:
        - No shard has a worker until all sites are present at the same time. From then on, `chosen` never changes.
        - Site i has the shards from i · `shards_per_site`. Only workers with its `exact` digest can read them.
        - No two sites have the same rows.
    """

    def __init__(self, job: Job, leases: Leases, chosen: Sequence[Site] = ()) -> None:
        self._wanted = job.data.sites
        self._shards_per_site = job.data.shards_per_site
        self._leases = leases
        #: The sites in the order of their shards; empty until all are present.
        self.chosen = tuple(chosen)
        #: The site of each connected worker that has its own data. A barred worker has no digests.
        self._site_of: dict[str, Site] = {}
        #: The `states.FailureKind` of each worker that has failed before it got shards.
        self._failures: dict[str, str] = {}

    @property
    def are_incomplete(self) -> bool:
        """Whether the job still waits for its sites to join."""
        return len(self.chosen) < self._wanted

    def name_of(self, shard: int) -> str:
        """Return the name of a shard's site; empty if it has none."""
        return self.chosen[shard // self._shards_per_site].name if self.chosen else ""

    def has_name_of(self, worker: str, shard: int) -> bool:
        """Return whether a worker has the name of a shard's site. Its rows may still differ."""
        return worker in self._site_of and self._site_of[worker].name == self.name_of(shard)

    def join(self, event: ev.Joined) -> None:
        """Note a worker that has joined. It has yet to say which data it has."""
        self.leave(event.worker)
        if event.site and not event.failure:
            self._site_of[event.worker] = Site(event.site)

    def leave(self, worker: str) -> None:
        """Forget a worker. Its site waits for another one."""
        self._site_of.pop(worker, None)
        self._failures.pop(worker, None)

    def note_failure(self, worker: str, kind: str) -> None:
        """Note that a worker without shards has failed, for example because its file is missing."""
        if worker in self._site_of:
            self._failures[worker] = kind

    def identify(self, event: ev.Identified) -> None:
        """Record the digests of a worker's data. Bar the worker if its rows must not take part."""
        announced = self._site_of.get(event.worker)
        if announced is None or announced.exact or not event.exact or self._leases.workers[event.worker].failure:
            return
        site = Site(announced.name, event.exact, event.unordered)
        if reason := self._why_barred(site):
            self._leases.workers[event.worker].failure = reason
            self._leases.context.effects.append(ev.BarWorker(event.worker, reason))
            self._leases.context.effects.append(ev.Warn(f"a worker of site {site.name} was refused: {reason}"))
            return
        self._site_of[event.worker] = site
        if self.chosen:
            self._assign([event.worker])

    def choose(self) -> ev.Broken | None:
        """Choose the sites if all are present. Return why the job fails, if waiting would not help."""
        present = self._present()
        if "" in present:
            # Wait until every worker has read its data, so that the outcome does not depend on who reads faster.
            return None
        if len(present) > self._wanted:
            return ev.Broken(
                f"sites = {self._wanted}, but {len(present)} sites with different data have joined: "
                f"{self._names(present.values())}. Set sites={len(present)}, or stop the workers of the others",
                "job",
            )
        if len(present) == self._wanted:
            sites = [min(self._site_of[worker] for worker in present[digest]) for digest in sorted(present)]
            self.chosen = _with_unique_names(sites)
            self._assign(self._site_of)
        elif self._failures:
            names = {self._site_of[worker].name for workers in present.values() for worker in workers}
            failed = {self._site_of[worker].name: worker for worker in sorted(self._failures)}
            failed = {name: worker for name, worker in failed.items() if name not in names}
            if len(present) + len(failed) >= self._wanted:
                name, worker = min(failed.items())
                return ev.Broken(f"site {name}: {self._leases.workers[worker].failure}", self._failures[worker])
        return None

    def warn_of_absences(self) -> None:
        """At the end of the job, warn of each site that has missed the last steps and has not come back."""
        for number, site in enumerate(self.chosen):
            shard = self._leases.shards[number * self._shards_per_site]
            if shard.missed and shard.holder is None:
                steps = "step" if shard.missed == 1 else f"{shard.missed} steps"
                self._leases.context.effects.append(ev.Warn(f"site {site.name} was away for the last {steps}"))

    def describe_incomplete(self) -> str:
        """Describe the sites that the job waits for, and those that have joined."""
        present = self._present()
        reading = present.pop("", [])
        sites = [*present.values(), *([worker] for worker in reading)]
        if (missing := self._wanted - len(sites)) <= 0:
            return f"{self._names([worker] for worker in reading)} to read the data"
        facts = [f"{len(sites)} of {self._wanted} {'has' if len(sites) == 1 else 'have'} joined"]
        if sites:
            facts[0] += f": {self._names(sites)}"
        if shared := next((workers for workers in present.values() if len(workers) > 1), None):
            facts.append(f"the workers {' and '.join(sorted(shared)[:2])} have the same rows, so they are one site")
        if failed := min((name for name, worker in self._leases.workers.items() if worker.failure), default=""):
            subject = self._site_of[failed].name if failed in self._site_of else f"worker {failed}"
            facts.append(f"{subject} failed: {self._leases.workers[failed].failure}")
        noun = "sites" if missing > 1 else "site"
        return f"{missing} more {noun} ({'; '.join(facts)})"

    def _present(self) -> dict[str, list[str]]:
        """Return the usable workers by their `exact` digest."""
        present: dict[str, list[str]] = {}
        for worker, site in self._site_of.items():
            if self._leases.workers[worker].usable:
                present.setdefault(site.exact, []).append(worker)
        return present

    def _why_barred(self, site: Site) -> str:
        # A silent worker counts too, because it may return.
        others = self.chosen or [
            other for name, other in self._site_of.items() if not self._leases.workers[name].failure
        ]
        if any(other.exact == site.exact for other in others):
            return ""
        if twin := next((other for other in others if other.unordered == site.unordered and other.exact), None):
            return (
                f"it has the same rows as site {twin.name}, but in another order or with other validation or test "
                "data. Rows must not count twice. To compute for that site, it needs the same files"
            )
        if not self.chosen:
            return ""
        if any(other.name == site.name for other in self.chosen):
            return (
                f"its data has changed since site {site.name} began the job. Restore its files and restart this "
                "worker, or stop the job and train a new one with the new rows"
            )
        names = _format_names([other.name for other in self.chosen])
        return (
            f"the job began with other sites ({names}). If this is one of them, "
            "restore its files and restart this worker. If it is a new site, train a new job with "
            f"sites={self._wanted + 1}"
        )

    def _assign(self, workers: Iterable[str]) -> None:
        """Let workers read the shards of their sites."""
        first_shards = {site.exact: number * self._shards_per_site for number, site in enumerate(self.chosen)}
        for worker in workers:
            if (first := first_shards.get(self._site_of[worker].exact)) is not None:
                self._leases.workers[worker].allowed_shards = frozenset(range(first, first + self._shards_per_site))
                self._leases.unbalanced = True

    def _names(self, sites: Iterable[Sequence[str]]) -> str:
        """List the names of sites, given the workers of each."""
        return _format_names([min(self._site_of[worker].name for worker in workers) for workers in sites])


def how_to_continue(job: Job, gone: int, is_running: bool, backups_help: bool) -> str:
    """Return how a job can continue if `gone` sites are lost; empty if no site would be left.

    `backups_help` says whether the job waits for work that backup workers may skip.
    """
    left = job.data.sites - gone
    if left < 1:
        return ""
    new_job = f"train a new job with sites={left}"
    if not is_running:
        return new_job
    allows_backups = job.train.mode == "sync" and not job.optimizer.uses_line_search and job.privacy is None
    backups = f"run `paramserver set --backup-workers {gone}`, or " if backups_help and allows_backups else ""
    return f"{backups}stop this job and {new_job}"


def _with_unique_names(sites: Iterable[Site]) -> tuple[Site, ...]:
    seen = Counter[str]()
    unique = []
    for site in sites:
        seen[site.name] += 1
        unique.append(site if seen[site.name] == 1 else site._replace(name=f"{site.name} ({seen[site.name]})"))
    return tuple(unique)


def _format_names(names: Sequence[str]) -> str:
    listed = ", ".join(sorted(names)[:_MAX_NAMES_LISTED])
    return f"{listed}, …" if len(names) > _MAX_NAMES_LISTED else listed
