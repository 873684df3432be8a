"""Former names of keys in jobs and in saved files. They still work in this release."""

from __future__ import annotations

import logging
from typing import Any

from google.protobuf.json_format import ParseDict

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import JobError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

#: The new names of keys of the section `train`.
RENAMED = {"quorum": "backup_workers", "clip_contribution": "clip_shard_norm"}


def with_new_names(train: dict[str, Any], shards: Any) -> dict[str, Any]:
    """Return the section `train` of a job with this number of shards, without former names.

    Raises:
        JobError: if a key is set under both names, or `quorum` is out of range.
    """
    train = dict(train)
    for old in sorted(RENAMED.keys() & train.keys()):
        new, value = RENAMED[old], train.pop(old)
        if train.get(new):
            raise JobError(f"{old} is the former name of {new}, and both are set: leave out {old}")
        train[new] = value
        if old == "quorum" and value != 0:
            if not (isinstance(value, int) and isinstance(shards, int) and 0 < value <= shards):
                raise JobError(f"quorum = {value!r} does not fit shards = {shards!r}: set backup_workers instead")
            train[new] = shards - value
        warn_once(log, f"{old} = {value} is deprecated: set {new} = {train[new]} instead")
    return train


def stored_stats(record: dict[str, Any]) -> pb.DatasetStats:
    """Return the dataset statistics in the JSON of a snapshot or a saved model, under either name."""
    fields = dict(record["stats" if "stats" in record else "census"])
    fields.setdefault("categories", fields.pop("texts", []))
    return ParseDict(fields, pb.DatasetStats())
