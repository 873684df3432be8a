"""Provenance: which gradients made each version of θ, and its hash if it is known.

It is stored in an SQLite file beside the snapshots, because it is queried by version and grows with the run. Training
never depends on it. The file covers at least the newest snapshot. Later rows are added with the next snapshot, or from
the write-ahead log. A restart removes versions that were lost in a crash. A version has no rows if the file could not
be written at the time (a gap), or if it is older than the newest `RECORDED` gradients.

    job (job_id, job)                     one row
    policies (version, train)             the policy from this version on
    contributions (version, shard, number, step, worker, samples, loss, computed_at)
                                          `number` counts updates for schedules, `computed_at` is the version of θ
                                          at which the gradient was computed
    hashes (version, theta_sha256)        for snapshots, and for every `hash_every`th version
"""

from __future__ import annotations

import logging
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import groupby
from pathlib import Path
from typing import Any

from paramserver.server.engine.events import Apply, GradientHeader
from paramserver.wire.errors import RequestError
from paramserver.wire.job import Job, TrainSection
from paramserver.wire.new_files import PRIVATE, create

log = logging.getLogger(__name__)

FILE = "provenance.db"

#: Number of gradients that may wait in memory for the next snapshot.
PENDING = 10_000

#: Number of gradients kept in memory while the file cannot be written, about 50 MB. Later ones are not recorded.
KEPT = 100_000

#: Number of gradients kept in the file, about 70 MB. The oldest are removed when there are a tenth more.
RECORDED = 1_000_000

_SCHEMA = """
CREATE TABLE IF NOT EXISTS job (job_id TEXT NOT NULL, job TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS policies (version INTEGER PRIMARY KEY, train TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS hashes (version INTEGER PRIMARY KEY, theta_sha256 TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS contributions (
    version INTEGER NOT NULL, shard INTEGER NOT NULL, number INTEGER NOT NULL, step INTEGER NOT NULL,
    worker TEXT NOT NULL, samples INTEGER NOT NULL, loss REAL NOT NULL, computed_at INTEGER NOT NULL,
    PRIMARY KEY (version, shard)) WITHOUT ROWID;
"""


class Provenance:
    """Records the provenance of a run, which continues from `version` under the policy `train`.

    `write` may run in a thread, one call at a time.
    """

    def __init__(self, folder: Path, job_id: str, job: Job, version: int, train: TrainSection) -> None:
        self._file = folder / FILE
        self._job_id, self._job_json = job_id, job.to_json()
        self._version = version
        self._hash_every = job.server.hash_every
        #: Updates, and (table, version, value) for the other tables. Only `write` removes entries, from the front.
        self._unwritten: list[Apply | tuple[str, int, str]] = [("policies", version, train.to_json())]
        #: Numbers of gradients recorded and written so far.
        self._noted = self._written = 0
        #: Why the file cannot be written; empty if it can.
        self.error = ""
        #: The first version of the current gap; None if there is none.
        self._gap: int | None = None
        #: Called after every `PENDING` gradients, to request a write.
        self.full: Callable[[], None] = lambda: None
        self._connection: sqlite3.Connection | None = None
        #: Number of gradients written since the file was last trimmed.
        self._untrimmed = RECORDED

    def applied(self, update: Apply) -> bool:
        """Record an update; return whether its hash should be recorded too."""
        if self.error and self._noted - self._written >= KEPT:
            if self._gap is None:
                self._gap = update.version
                log.error("%s: the provenance of versions from %d on is not recorded", self.error, update.version)
            return False
        if self._gap is not None:
            log.warning("the provenance of versions %d to %d was not recorded", self._gap, update.version - 1)
            self._gap = None
        self._unwritten.append(update)
        self._noted += len(update.gradients)
        if self._noted % PENDING < len(update.gradients):
            self.full()
        return self._hash_every > 0 and update.version % self._hash_every == 0

    def hashed(self, version: int, theta_sha256: str) -> None:
        """Record the hash of a version."""
        self._unwritten.append(("hashes", version, theta_sha256))

    def switched(self, version: int, train: TrainSection) -> None:
        """Record the policy that applies from this version onwards."""
        self._unwritten.append(("policies", version, train.to_json()))

    def write(self) -> None:
        """Write what was recorded so far. If that fails, the next call tries again."""
        entries = self._unwritten.copy()
        try:
            if self._connection is None:
                self._connection = self._open()
            with self._connection:
                count = _insert(self._connection, entries)
                is_long = self._untrimmed + count > RECORDED // 10
                if is_long:
                    _remove_oldest(self._connection)
        except (sqlite3.Error, OSError) as error:
            self.error = f"{self._file} cannot be written: {error}"
            log.error("%s; training continues", self.error)
        else:
            self.error = ""
            self._written += count
            self._untrimmed = 0 if is_long else self._untrimmed + count
            del self._unwritten[: len(entries)]

    def close(self) -> None:
        """Close the file."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _open(self) -> sqlite3.Connection:
        try:
            return self._begin()
        except sqlite3.DatabaseError as error:
            if isinstance(error, sqlite3.OperationalError):
                raise
            aside = self._file.with_name(f"{FILE}.broken")
            log.error("%s is damaged: %s; it is kept as %s, and a new one begins", self._file, error, aside.name)
            self._file.replace(aside)
            return self._begin()

    def _begin(self) -> sqlite3.Connection:
        with suppress(FileExistsError):
            create(self._file, PRIVATE).close()
        connection = sqlite3.connect(self._file, check_same_thread=False)
        try:
            connection.execute("PRAGMA journal_mode=WAL")
            connection.execute("PRAGMA synchronous=NORMAL")
            connection.executescript(_SCHEMA)
            with connection:
                # Compared by id: a later release of this program may write the same job with more keys.
                keep = connection.execute("SELECT job_id FROM job").fetchall() == [(self._job_id,)]
                connection.execute("DELETE FROM job")
                connection.execute("INSERT INTO job VALUES (?, ?)", (self._job_id, self._job_json))
                # Versions lost in a crash will be computed again. A new job has no versions yet.
                above = self._version if keep else -1
                if not keep:
                    connection.execute("PRAGMA user_version = 0")
                for table in ("policies", "hashes", "contributions"):
                    connection.execute(f"DELETE FROM {table} WHERE version > ?", (above,))
        except BaseException:
            connection.close()
            raise
        return connection


def remove(folder: Path) -> None:
    """Remove the provenance file of a directory."""
    for file in folder.glob(f"{FILE}*"):
        with suppress(OSError):
            file.unlink()


def _insert(connection: sqlite3.Connection, entries: list[Apply | tuple[str, int, str]]) -> int:
    """Insert entries, and return the number of their gradients."""
    rows = []
    for entry in entries:
        if isinstance(entry, Apply):
            for c in entry.gradients:
                rows.append((entry.version, c.shard, entry.step, c.step, c.worker, c.samples, c.loss, c.version))
        else:
            connection.execute(f"INSERT OR REPLACE INTO {entry[0]} VALUES (?, ?)", entry[1:])
    connection.executemany("INSERT OR REPLACE INTO contributions VALUES (?, ?, ?, ?, ?, ?, ?, ?)", rows)
    return len(rows)


def _remove_oldest(connection: sqlite3.Connection) -> None:
    """Remove all versions except those made by the newest `RECORDED` gradients."""
    newest_first = "SELECT version FROM contributions ORDER BY version DESC, shard DESC LIMIT 1 OFFSET ?"
    for (version,) in connection.execute(newest_first, (RECORDED,)).fetchall():
        for table in ("hashes", "contributions"):
            connection.execute(f"DELETE FROM {table} WHERE version <= ?", (version,))
        # This flag tells `Origins` why the old versions are missing.
        connection.execute("PRAGMA user_version = 1")


class Origins:
    """Reads the provenance in a state directory, even while a server writes it.

    Raises:
        RequestError: if there is none, or it is damaged.
    """

    def __init__(self, folder: Path) -> None:
        self.file = folder / FILE
        if not self.file.exists():
            raise RequestError(f"{folder} holds no {FILE}: nothing is known of its versions")
        with self._as_request_error():
            self._connection = sqlite3.connect(f"file:{self.file}?mode=rw", uri=True)
        try:
            rows = self._query("SELECT job_id, job FROM job")
            if len(rows) != 1:
                raise RequestError(f"{self.file} names no job")
        except RequestError:
            self.close()
            raise
        self.job_id: str = rows[0][0]
        self.job = Job.from_json(rows[0][1])

    def close(self) -> None:
        """Close the file."""
        self._connection.close()

    @property
    def newest(self) -> int:
        """The newest version whose gradients are known; 0 if there is none."""
        return int(self._query("SELECT COALESCE(MAX(version), 0) FROM contributions")[0][0])

    @property
    def oldest(self) -> int:
        """The oldest version whose gradients are known; 1 if there is none."""
        return int(self._query("SELECT COALESCE(MIN(version), 1) FROM contributions")[0][0])

    def why_unknown(self, version: int) -> str:
        """Explain why there is no record of a version."""
        ends = "SELECT (SELECT MAX(version) FROM contributions WHERE version < ?), MIN(version) FROM contributions"
        ((before, after),) = self._query(f"{ends} WHERE version > ?", (version, version))
        if after is None or version < 1:
            return f"there is no record of version {version}; versions {self.oldest} to {self.newest} are recorded"
        if before is None and self._query("PRAGMA user_version") == [(1,)]:
            return (
                f"there is no record of version {version} any more: {self.file} keeps the newest {RECORDED:,} "
                f"gradients, which made versions {after} to {self.newest}"
            )
        return (
            f"there is no record of version {version}: versions {(before or 0) + 1} to {after - 1} are missing in "
            f"{self.file}, which could not be written then (a full disk?); the server's log says why"
        )

    def updates(self, after: int, to: int) -> Iterator[Apply]:
        """Yield the updates that made the versions after `after` up to `to`, in order."""
        # The last columns are those of a `GradientHeader`. Lease terms are not recorded.
        query = (
            "SELECT version, number, worker, shard, 0, step, computed_at, samples, loss FROM contributions"
            " WHERE version > ? AND version <= ? ORDER BY version, shard"
        )
        with self._as_request_error(), closing(self._connection.execute(query, (after, to))) as rows:
            for (version, number), group in groupby(rows, key=lambda row: row[:2]):
                yield Apply(version, number, tuple(GradientHeader(*row[2:]) for row in group))

    def last_uses(self, after: int) -> dict[int, int]:
        """Map each version at which gradients were computed to the last update after `after` that uses one of them."""
        query = "SELECT computed_at, MAX(version) FROM contributions WHERE version > ? GROUP BY computed_at"
        return dict(self._query(query, (after,)))

    def hashes(self) -> dict[int, str]:
        """Return the known hashes of θ by version."""
        return dict(self._query("SELECT version, theta_sha256 FROM hashes ORDER BY version"))

    def policies(self) -> list[tuple[int, TrainSection]]:
        """Return the policies, each with the first version that it applies to."""
        rows = self._query("SELECT version, train FROM policies ORDER BY version")
        return [(version, TrainSection.model_validate_json(train)) for version, train in rows]

    def _query(self, text: str, arguments: tuple[int, ...] = ()) -> list[Any]:
        with self._as_request_error():
            return self._connection.execute(text, arguments).fetchall()

    @contextmanager
    def _as_request_error(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, OverflowError) as error:
            raise RequestError(f"{self.file} cannot be read: {error}") from None


def origin_of(folder: Path, version: int) -> tuple[Apply, str]:
    """Return the update that made a version, and the hash of that θ. The hash is empty if it was not recorded.

    Raises:
        RequestError: if there is no record of the version.
    """
    with closing(Origins(folder)) as origins:
        update = next(origins.updates(version - 1, version), None)
        if update is None:
            raise RequestError(origins.why_unknown(version))
        return update, origins.hashes().get(version, "")
