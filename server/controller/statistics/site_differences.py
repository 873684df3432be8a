"""Warns of sites that seem to use different labels, spellings or units. No user can see the files of all sites."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.statistics.labels import labels_of
from paramserver.wire.statistics.moments import Moments, combine

#: Two means are suspiciously far apart if their distance exceeds this multiple of their summed deviations.
MEAN_GAP_FACTOR = 2.5
#: With more classes than this, it is normal that a site lacks some.
FEW_CLASSES = 10

_MAX_NOTES = 5


class SiteStats(NamedTuple):
    """The statistics of the shards of one site; `moments` is empty if the job needs none."""

    shards: Sequence[pb.ShardStats]
    moments: Sequence[Moments]


def notes_on_differences(sites: Mapping[str, SiteStats], stats: pb.DatasetStats) -> list[str]:
    """Return at most a few notes; `sites` is keyed by name, and `stats` are the statistics of all of them."""
    sites = dict(sorted(sites.items()))
    return [*_class_notes(sites, stats), *_spelling_notes(sites, stats), *_scale_notes(sites, stats)][:_MAX_NOTES]


def _class_notes(sites: Mapping[str, SiteStats], stats: pb.DatasetStats) -> Iterator[str]:
    """Yield a note if no site has all classes, as with 0 and 1 at one site, and 1 and 2 at the other."""
    are_values = bool(stats.label_deviation) and not stats.names
    if are_values or not 2 < stats.classes <= FEW_CLASSES:
        return
    classes = {
        name: sorted({str(label) for shard in site.shards for label in shard.names or labels_of(shard)})
        for name, site in sites.items()
    }
    if all(len(labels) < stats.classes for labels in classes.values()):
        first, *_ = classes
        other = next(name for name in classes if classes[name] != classes[first])
        lists = [f"{name} has {', '.join(map(repr, classes[name]))}" for name in (first, other)]
        yield f"no site has all labels: {', but '.join(lists)}. Check that all sites write them in the same way"


def _spelling_notes(sites: Mapping[str, SiteStats], stats: pb.DatasetStats) -> Iterator[str]:
    """Yield a note on each text column in which two sites write a category with different case or spaces."""
    for place, column in enumerate(stats.categories):
        first: dict[str, tuple[str, str]] = {}
        values_by_site = {
            name: {value for shard in site.shards for value in shard.categories[place].values}
            for name, site in sites.items()
        }
        for name, value in ((name, value) for name, values in values_by_site.items() for value in sorted(values)):
            other, spelling = first.setdefault(value.strip().casefold(), (name, value))
            if value not in values_by_site[other] and spelling not in values_by_site[name]:
                yield (
                    f"{_name_of(stats, column.column)} has {spelling!r} at {other} and {value!r} at {name}, which are "
                    "two categories. If they mean the same, write them in the same way"
                )
                break


def _scale_notes(sites: Mapping[str, SiteStats], stats: pb.DatasetStats) -> Iterator[str]:
    """Yield notes on the numeric columns and on labels that are values, as far as their moments are known."""
    if not stats.sparse and all(site.moments for site in sites.values()):
        feature_moments = {name: combine(site.moments) for name, site in sites.items()}
        yield from _outlier_notes(feature_moments, partial(_name_of, stats), stats.dates)
    if stats.label_deviation:
        label_moments = {name: combine([*map(_label_moments, site.shards)]) for name, site in sites.items()}
        yield from _outlier_notes(label_moments, lambda _: "the label", ())


def _label_moments(shard: pb.ShardStats) -> Moments:
    return Moments(shard.rows, np.array([shard.label_mean]), np.array([shard.rows * shard.label_variance]))


def _outlier_notes(sites: Mapping[str, Moments], name_of: Callable[[int], str], dates: Sequence[int]) -> Iterator[str]:
    """Yield a note on each column that is empty at a site, or whose values at two sites are far apart."""
    names = [*sites]
    totals = [*sites.values()]
    counts = np.array([np.broadcast_to(total.count, total.mean.shape) for total in totals])
    with np.errstate(all="ignore"):
        means = np.array([total.mean for total in totals])
        deviations = np.array([total.std for total in totals])
    columns = np.arange(means.shape[1])
    low = means.argmin(axis=0)
    high = means.argmax(axis=0)
    # A column that is constant at a site, such as the site's number, has no scale to compare with.
    spreads = deviations[low, columns], deviations[high, columns]
    is_far = (np.ptp(means, axis=0) > MEAN_GAP_FACTOR * sum(spreads)) & (np.minimum(*spreads) > 0)
    is_far[[*dates]] = False
    for column in np.flatnonzero(is_far | (counts == 0).any(axis=0))[:_MAX_NOTES].tolist():
        if not counts[:, column].all():
            yield f"{name_of(column)} is empty at {names[counts[:, column].argmin()]}"
            continue
        extremes = [f"about {means[site, column]:.3g} at {names[site]}" for site in (low[column], high[column])]
        yield f"{name_of(column)} is {', but '.join(extremes)}. Check that all sites use the same unit"


def _name_of(stats: pb.DatasetStats, column: int) -> str:
    return f"column {stats.columns[column]!r}" if column < len(stats.columns) else f"column {column}"
