"""Finds columns of integers that lose precision in the job's dtype. If they are ids, distinct ones may be merged."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from paramserver.models.built_in import BUILT_IN
from paramserver.tabular.source import Source
from paramserver.tabular.sparse import Features
from paramserver.wire.errors import how_to_set
from paramserver.wire.job.schema import Job

#: Tables are read as float64, so larger numbers may have been rounded already.
_MAX_EXACT_WHEN_READ = 2**53


def rounding_notes(job: Job, source: Source, blocks: Iterable[Features]) -> dict[int, str]:
    """Return a warning, by column, for each feature whose integers are rounded in these rows of a source."""
    dtype = np.dtype(job.train.dtype)
    x = source.unchecked.x
    # A private job cannot hash, and has its own note on large values. A built-in model never takes a number for an id,
    # and scaling keeps the differences that matter to it.
    is_harmless = job.privacy is not None or (job.data.standardize and job.task.use in BUILT_IN)
    if is_harmless or not isinstance(x, np.ndarray) or x.dtype == np.float32:
        return {}
    limit = 2 ** (np.finfo(dtype).nmant + 1)
    rounded = set[int]()
    is_number = np.ones(source.features, bool)
    is_number[[*source.categories]] = False
    for block in blocks:
        is_large = (block > limit) | (block < -limit)
        for column in {*np.flatnonzero(is_number & is_large.any(axis=0)).tolist()} - rounded:
            values = block[is_large[:, column], column].astype(np.float64)
            with np.errstate(over="ignore"):
                is_changed = (values.astype(dtype) != values) | (np.abs(values) >= _MAX_EXACT_WHEN_READ)
            if is_changed.any() and not (values % 1).any():
                rounded.add(column)
    advice = "" if job.data.standardize else f". If they are amounts, set {how_to_set('data.standardize', True)}"
    return {
        column: f"{source.describe_column(column)} has whole numbers above {limit:,}, which {dtype} rounds. If they "
        f"are ids, distinct ones may be merged: name the column in `hash`{advice}"
        for column in sorted(rounded)
    }
