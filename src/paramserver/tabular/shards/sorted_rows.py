"""Summarises the labels of large shards, so that the user can be warned if the order of the rows harms the model."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.statistics.label_skew import CLASS_KEYS
from paramserver.wire.statistics.moments import Moments, combine

UNEVEN_WINDOWS_NOTE = (
    "the rows seem to be sorted by the label, and a shard this large is shuffled in blocks. Some stretches of an epoch "
    "therefore have a different mix of labels, which can make the model worse. Shuffle the rows before you save them"
)


def summarize_labels(blocks: Iterable[NDArray[Any]], names: Sequence[str] | None, are_classes: bool) -> pb.LabelSummary:
    """Summarise labels, given in blocks of shape (n,). With `names`, they are indices into it."""
    name_keys = np.array([zlib.crc32(name.encode(errors="replace")) for name in names or ()], np.int64)
    class_rows = np.zeros(CLASS_KEYS, np.int64)
    parts = []
    with np.errstate(all="ignore"):
        for y in blocks:
            if are_classes:
                keys = name_keys[y.astype(np.int64)] if names else y.astype(np.int64)
                class_rows += np.bincount(keys % CLASS_KEYS, minlength=CLASS_KEYS)
            values = np.zeros((len(y), 1)) if names else y.astype(np.float64)[:, None]
            parts.append(Moments(len(y), values.mean(axis=0), len(y) * values.var(axis=0)))
        total = combine(parts)
    return pb.LabelSummary(
        rows=int(total.count),
        mean=total.mean[0],
        variance=total.m2[0] / int(total.count),
        class_rows={key: int(class_rows[key]) for key in np.flatnonzero(class_rows).tolist()},
    )
