"""Warns if shards that consist of whole files differ, and the job's method needs shards that are alike.

In plain `sync`, every step averages over rows of all shards, so it does not matter which shard has which rows.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.label_skew import explained_variance, labels_differ
from paramserver.wire.statistics.moments import Moments

#: Shards differ in a feature if more than this share of its variance lies between them.
MAX_FEATURE_SHARE = 0.1
#: Shards whose row counts differ by less than this factor count as equally large.
_SIZE_TOLERANCE = 1.1


def sorted_files_notes(job: Job, shards: Sequence[pb.ShardStats], moments: Sequence[Moments | None]) -> list[str]:
    """Return a note that names the cause and the remedy, if one is needed."""
    if job.data.contiguous_shards or not all(shard.HasField("label_summary") for shard in shards):
        return []
    rows = [shard.rows for shard in shards]
    if _repeats_rows(job, rows):
        return [
            f"a shard has only {min(rows):,} of {sum(rows):,} usable rows. Every step needs one of them, so they count "
            "more than the others. Shuffle the rows among the files, or set shards=1"
        ]
    sensitivity = _sensitivity(job, rows)
    if sensitivity is None:
        return []
    difference = _difference(shards, moments)
    if not difference:
        return []
    cause, remedy = sensitivity
    return [
        f"the files seem to be sorted: the shards, which consist of whole files or row groups, differ in {difference}. "
        f"This can make the model worse, because {cause}. Shuffle the rows among the files, or {remedy}"
    ]


def _repeats_rows(job: Job, rows: Sequence[int]) -> bool:
    """Return whether the rows of the smallest shard are used more than twice in an epoch."""
    batch_size = job.data.batch_size
    if not batch_size or job.data.batch_of != "step" or job.train.uses_local_steps:
        return False
    return 2 * min(rows) < min(sum(rows) / batch_size, max(rows))


def _sensitivity(job: Job, rows: Sequence[int]) -> tuple[str, str] | None:
    """Return why the job needs shards that are alike, and how to change that; None if it does not."""
    train = job.train
    if train.uses_local_steps:
        return "each shard takes local steps on its own rows", "set shards=1"
    if train.is_robust:
        return f"aggregate = {train.aggregate!r} discards shards that stand out", 'use aggregate="mean"'
    if train.mode == "sync" and train.backup_workers:
        return "rounds leave out the slowest shards", "use no backup workers"
    if job.data.batch_of == "shard" and job.data.batch_size and max(rows) > _SIZE_TOLERANCE * min(rows):
        return "small shards count as much as large ones", 'use batch_of="step"'
    if any(group.average for group in job.optimizer.groups):
        return "batch normalisation sees the rows of one shard at a time", "set shards=1"
    return None


def _difference(shards: Sequence[pb.ShardStats], moments: Sequence[Moments | None]) -> str:
    """Return what the shards differ in; empty if they are alike, as far as their statistics show."""
    if labels_differ([shard.label_summary for shard in shards]):
        return "their labels"
    if not shards[0].features:
        # The daily files of a click log differ in their times and counts, which does no harm beside hashed ids.
        return ""
    known = [each for each in moments if each is not None and len(each.mean) == len(shards[0].columns)]
    if len(known) < len(shards):
        return ""
    with np.errstate(all="ignore"):
        variances = np.square([each.std for each in known])
    rows = np.array([shard.rows for shard in shards], np.float64)
    shares = explained_variance(rows, np.array([each.mean for each in known]), variances)
    columns = np.flatnonzero(shares > MAX_FEATURE_SHARE).tolist()
    return f"column {shards[0].columns[columns[0]]!r}" if columns else ""
