"""Chooses the state to which all servers return after one of them was lost."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.server.controller.controller import Controller
from paramserver.server.controller.running_job import RunningJob
from paramserver.server.engine import events as ev
from paramserver.server.jobs.durability.recovery import newest_common, read_version
from paramserver.server.jobs.followers import Followers
from paramserver.server.storage.state_directory import Reach, StateDirectory
from paramserver.snapshots.snapshot import Snapshot
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import NotReady
from paramserver.wire.job.methods import Loader

log = logging.getLogger(__name__)


class MissingState(Exception):
    """A server has lost state that it once had. The job waits until that state is back."""


class RestorePoint(NamedTuple):
    """The state from which a job continues on all servers."""

    #: None if the job starts again from its beginning.
    version: int | None
    #: This server's state at that version.
    start: Snapshot
    #: The job before its first parameters.
    beginning: Snapshot


async def find_restore_point(
    job: RunningJob,
    directory: StateDirectory | None,
    followers: Followers,
    followings: Sequence[pb.Following],
    load: Loader,
) -> RestorePoint | None:
    """Return the newest state of a job that all servers can restore. If it cannot continue, give it up and return None.

    Args:
        directory: where this server has saved the job; None if the job is not durable.
        followings: what each follower can restore.

    Raises:
        MissingState: if a server has lost its state.
        StateError: if this server's state cannot be read.
    """
    loop = asyncio.get_running_loop()
    local = []
    if directory is not None:
        # In a thread, since reading large snapshots takes seconds.
        local = [reach for reach in await loop.run_in_executor(None, directory.reaches) if reach.job_id == job.job_id]
    ranges = [[(reach.version, reach.last) for reach in local]]
    ranges += [_restorable_ranges(following, job) for following in followings]
    version = newest_common(ranges)
    if version is None and not _may_start_again(job, directory is not None, followers, local, ranges):
        return None
    # Keep a policy change that was made before the first θ.
    beginning = Snapshot(job.job_id, job.submitted, train=job.job.train, submitted_by=job.submitted_by)
    if directory is None or version is None:
        return RestorePoint(version, beginning, beginning)
    return RestorePoint(version, await loop.run_in_executor(None, read_version, directory, version, load), beginning)


def _may_start_again(
    job: RunningJob,
    is_durable: bool,
    followers: Followers,
    local: Sequence[Reach],
    ranges: Sequence[Sequence[tuple[int, int]]],
) -> bool:
    """Decide on a job of which the servers have no common version. If it cannot start again, give it up."""
    assert isinstance(job, Controller), "only a training job can have followers"
    # This server writes last, so each of its snapshots once existed on all servers. If the end of the job was not
    # announced, it may not have been saved anywhere.
    is_end_saved = bool(local) and local[0].phase != "train"
    if job.engine.phase == "failed" or (job.engine.ended and is_end_saved):
        reason = followers.describe_missing(job.job_id, ranges)
        log.error("job %s has ended, but its parameters cannot be read: %s", job.job_id, reason)
        job.inbox.close(NotReady(reason))
        return False
    if job.engine.phase not in ("train", "done", "stopped"):
        return True
    if not is_durable:
        reason = f"{followers.why_not_open}; nothing of the job is kept, so it cannot continue"
        job.engine.handle(ev.Broken(reason), time.monotonic())
        job.inbox.close(NotReady(f"the parameters of job {job.job_id} are gone with a server"))
        return False
    if local:
        raise MissingState(followers.describe_missing(job.job_id, ranges))
    log.warning("job %s starts again: no snapshot of it was on the disks of all servers yet", job.job_id)
    return True


def _restorable_ranges(following: pb.Following, job: RunningJob) -> list[tuple[int, int]]:
    """Return the ranges of a job's versions that a follower can restore."""
    # Jobs are compared by id, since servers of different releases may write the same job with different keys.
    if following.job_id != job.job_id:
        return []
    # At the end of a line search, only the coordinator's version advances once more; see `belongs_to`.
    extra = 1 if job.job.optimizer.uses_line_search else 0
    return [(first, last + extra) for first, last in zip(following.versions, following.reaches, strict=True)]
