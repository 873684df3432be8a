"""Statistics of the data before training: workers compute them for each shard, and the server combines them."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import numpy as np

from paramserver.server.controller.statistics.shard_differences import sorted_files_notes
from paramserver.server.controller.statistics.site_differences import SiteStats, notes_on_differences
from paramserver.server.engine import events as ev
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, ParamserverError, TensorError, how_to_set
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.labels import (
    FEW_CATEGORIES,
    FEW_TEXTS,
    MAX_CLASSES,
    common_type,
    labels_field,
    labels_of,
    merge_labels,
)
from paramserver.wire.statistics.message_size import check_statistics
from paramserver.wire.statistics.moments import Moments, combine
from paramserver.wire.statistics.notes import MAX_NOTES, MAX_WARNING_CHARS, MAX_WARNINGS, warning_pattern
from paramserver.wire.statistics.source_version import OWN_DATA_ADVICE, ROW_MISMATCH_ADVICE, is_sketch, versions_differ

#: Maximum number of rows in a shard, so that sums over all shards fit in 64 bits.
MAX_ROWS = 2**40
#: Maximum number of features. The column numbers of sparse data may be ids or hashes.
MAX_FEATURES = 2**63 - 1


class _ShardReport(NamedTuple):
    stats: pb.ShardStats
    moments: Moments | None
    worker: str
    site: str = ""

    def __str__(self) -> str:
        if self.site:
            return f"site {self.site}"
        return f"shard {self.stats.shard}" + (f" (worker {self.worker})" if self.worker else "")


class CollectedStats:
    """The statistics that workers have sent: the newest of each shard."""

    def __init__(self) -> None:
        self._reports: dict[int, _ShardReport] = {}

    def hold(self, stats: pb.ShardStats, moments: Moments | None, worker: str = "") -> None:
        """Hold the statistics of a shard, the moments that `moments_of` returned, and the name of its worker."""
        self._reports[stats.shard] = _ShardReport(stats, moments, worker)

    def receive(
        self, worker: str, stats: pb.ShardStats, payload: memoryview, needs_moments: bool, is_expected: bool
    ) -> ev.Event:
        """Check the statistics that a worker sent, hold them if expected, and return the event for the engine."""
        try:
            moments = moments_of(stats, payload)
            if moments is not None and not needs_moments:
                raise TensorError("they include means and deviations, but the job does not need them")
        except ParamserverError as error:
            reason = f"statistics of worker {worker}, shard {stats.shard}: {error}"
            return ev.Misbehaved(worker, stats.shard, 0, reason)
        if is_expected:
            self.hold(stats, moments, worker)
        return ev.StatsReceived(worker, stats.shard, stats.term, stats.rows)

    def notes_on_order(self, job: Job) -> list[str]:
        """Return a warning if sorted files may harm the model. Call this before `combine`."""
        reports = [self._reports[shard] for shard in sorted(self._reports)]
        return sorted_files_notes(job, [report.stats for report in reports], [report.moments for report in reports])

    def combine(
        self, needs_moments: bool, max_categories: int = FEW_CATEGORIES, sites: Sequence[str] = ()
    ) -> tuple[pb.DatasetStats, Moments | None]:
        """Return the statistics and moments of the whole dataset, and discard the per-shard ones.

        `sites` are the names of the sites in the order of their shards, if the job has any.

        Raises:
            DataError: if the shards are not parts of the same data, if moments are missing, or if the result is too
                large for a message.
        """
        # Combine in shard order, so that the moments are bitwise reproducible.
        reports = [self._reports[shard] for shard in sorted(self._reports)]
        self._reports.clear()
        if sites:
            reports = [report._replace(site=sites[i * len(sites) // len(reports)]) for i, report in enumerate(reports)]
        elif any(_first_index(report.stats) == "0" for report in reports):
            reports = [*map(_counted_from_0, reports)]
        else:
            kinds = {column: kind for report in reports for column, kind in _column_kinds(report.stats).items()}
            reports = [_with_kinds_of_empty_columns(report, kinds) for report in reports]
        reports = [reports[0], *(_reorder_columns(report, reports[0].stats.columns) for report in reports[1:])]
        for other in reports[1:]:
            _check_same_dataset(reports[0], other)
        stats = _dataset_stats([report.stats for report in reports], max_categories)
        moments = _combine_moments(reports, stats) if needs_moments else None
        if sites:
            _add_sites(stats, reports)
        # The combined statistics may be too large to send, even if each shard's were not.
        check_statistics(stats, 0 if moments is None else moments.to_flat().nbytes)
        return stats, moments


def _add_sites(stats: pb.DatasetStats, reports: Sequence[_ShardReport]) -> None:
    """Add the rows of each site, and notes on how the sites differ."""
    sites = {}
    for name, group in groupby(reports, attrgetter("site")):
        shards = [*group]
        sites[name] = SiteStats(
            [report.stats for report in shards], [report.moments for report in shards if report.moments]
        )
        stats.sites.add(name=name, rows=sum(report.stats.rows for report in shards))
    stats.notes[:] = [*notes_on_differences(sites, stats), *stats.notes][:MAX_NOTES]


def with_warnings(
    stats: pb.DatasetStats, warnings: Sequence[str], key: Callable[[str], str] = warning_pattern
) -> pb.DatasetStats:
    """Return the statistics with warnings added; the same object if none has a new `key`, or there is no room."""
    notes = [*stats.notes]
    known = {key(note) for note in notes}
    for warning in (each[:MAX_WARNING_CHARS] for each in warnings[:MAX_WARNINGS]):
        if key(warning) not in known and len(notes) < MAX_NOTES + MAX_WARNINGS:
            known.add(key(warning))
            notes.append(warning)
    if len(notes) == len(stats.notes):
        return stats
    longer = pb.DatasetStats()
    longer.CopyFrom(stats)
    longer.notes[:] = notes
    return longer


def moments_of(stats: pb.ShardStats, payload: memoryview) -> Moments | None:
    """Check a shard's statistics and return the moments in the payload, which is empty or 2 · features float64 values.

    Raises:
        TensorError: if a count or the length of the payload is impossible.
        DataError: if the payload holds invalid moments.
    """
    if (
        not stats.rows
        or stats.rows > MAX_ROWS
        or stats.features > MAX_FEATURES
        or payload.nbytes not in (0, 16 * _moment_columns(stats))
    ):
        raise TensorError(
            f"{stats.rows} rows, {stats.features} features and {payload.nbytes} bytes of moments; "
            f"1 to {MAX_ROWS} rows, up to {MAX_FEATURES} features, and none or 16 bytes for each feature are expected"
        )
    if stats.classes > MAX_CLASSES or len(stats.labels) not in (0, stats.classes):
        raise TensorError(
            f"{stats.classes} classes with {len(stats.labels)} labels; up to {MAX_CLASSES} classes are expected, "
            "with no labels or one for each"
        )
    if any(len(each.counts) not in (0, len(each.values)) for each in stats.categories):
        raise TensorError("the categories of a column need one count each, or none")
    for each in stats.categories:
        if len(each.shares) not in (0, len(each.values)) or not all(0 <= share <= 1 for share in each.shares):
            raise TensorError("the categories of a column need one share each, from 0 to 1, or none")
    counts = np.array(stats.counts)
    if len(counts) not in (0, _moment_columns(stats)) or not 0 <= stats.weight < math.inf or not (counts >= 0).all():
        raise TensorError(
            f"{len(counts)} counts for {stats.features} features, and the weight {stats.weight:g}; numbers of 0 or "
            "more are expected, and no counts or one for each feature"
        )
    sizes = [each.weight for each in stats.class_sizes]
    if not math.isfinite(stats.label_mean) or not all(0 <= each < math.inf for each in (stats.label_variance, *sizes)):
        raise TensorError(
            f"labels with the mean {stats.label_mean:g} and the variance {stats.label_variance:g}, and {len(sizes)} "
            "sizes of classes; finite numbers are expected, and only the mean may be negative"
        )
    if not payload.nbytes:
        return None
    moments = Moments.from_flat(stats.rows, np.frombuffer(payload, dtype="<f8"))
    return replace(moments, count=counts) if len(counts) else moments


def _moment_columns(stats: pb.ShardStats | pb.DatasetStats) -> int:
    """Return how many columns have a mean and a deviation: the features, or with `hash` all columns."""
    return stats.features or len(stats.columns)


def _check_same_dataset(one: _ShardReport, other: _ShardReport) -> None:
    """Refuse shards that come from different datasets, which can happen if every worker has its own file."""
    first = one.stats
    second = other.stats
    differ_in = f"the {'sites' if one.site else 'shards'} differ in"
    # The label comes first: if the job names none, it is the last column, and then missing from the others.
    if first.label and second.label and first.label != second.label:
        raise DataError(
            f"{differ_in} their label: {one} has {first.label!r} and {other} has {second.label!r}. Set data.label"
        )
    if first.columns and second.columns and first.columns != second.columns:
        advice = "List the columns that all have in data.features"
        if first.sparse and first.features:
            advice = "In svmlight files, all must count the features from 0, or all from 1"
        raise DataError(f"{differ_in} their columns: {_describe_column_difference(one, other)}. {advice}")
    if bool(first.names) != bool(second.names):
        text, numbers = (one, other) if first.names else (other, one)
        raise DataError(
            f"{differ_in} their label {first.label!r}: it is text in {text}, but not in {numbers}. Write it in the "
            "same way in all files"
        )
    if differ := {*_column_kinds(first).items()} ^ {*_column_kinds(second).items()}:
        column = min(differ)[0]
        name = repr(first.columns[column]) if column < len(first.columns) else str(column)
        kinds = [_column_kinds(stats).get(column) or _numbers_or_nothing(stats, column) for stats in (first, second)]
        advice = f"set categories = [{name}]" if "dates" not in kinds else f"leave it out with ignore = [{name}]"
        raise DataError(
            f"{differ_in} column {name}: it holds {kinds[0]} in {one} and {kinds[1]} in {other}. Write it in the same "
            f"way in all files, or {advice}"
        )
    # A sparse shard knows only the features up to the last one that it uses.
    if first.features != second.features and not (first.sparse and second.sparse):
        raise DataError(
            f"the shards differ in their number of features: {one} has {first.features} and {other} has "
            f"{second.features}"
        )
    if first.source_rows and second.source_rows and first.source_rows != second.source_rows:
        raise DataError(
            f"the workers' data differ: {one} has {first.rows} of {first.source_rows} rows and {other} has "
            f"{second.rows} of {second.source_rows}, so some rows would be left out. Give all workers the same "
            f"data. {OWN_DATA_ADVICE}"
        )
    if versions_differ(first.source_version, second.source_version):
        if is_sketch(first.source_version):
            raise DataError(
                f"the workers' data differ: {one} has other rows than {other}, or another order. {ROW_MISMATCH_ADVICE}"
            )
        raise DataError(
            f"the workers' data differ: {one} has another version of the files than {other}. Give all workers the same "
            f"data. {OWN_DATA_ADVICE}"
        )


def _first_index(stats: pb.ShardStats) -> str:
    """Return the index from which a shard of svmlight files counts its features; empty for other data."""
    return stats.columns[0] if stats.sparse and stats.features and stats.columns else ""


def _counted_from_0(report: _ShardReport) -> _ShardReport:
    """Add the feature 0 to a shard of svmlight files in which it does not occur."""
    if _first_index(report.stats) != "1" or report.stats.counts:
        return report
    stats = pb.ShardStats()
    stats.CopyFrom(report.stats)
    stats.columns[:] = ["0"]
    stats.features += 1
    moments = report.moments
    if moments is not None:
        moments = Moments(moments.count, np.insert(moments.mean, 0, 0), np.insert(moments.m2, 0, 0))
    return report._replace(stats=stats, moments=moments)


def _with_kinds_of_empty_columns(report: _ShardReport, kinds: dict[int, str]) -> _ShardReport:
    """Give the columns that are empty in a shard the kinds that they have in other shards."""
    own_kinds = _column_kinds(report.stats)
    columns = [column for column in kinds if column not in own_kinds and _is_empty(report.stats, column)]
    if not columns:
        return report
    stats = pb.ShardStats()
    stats.CopyFrom(report.stats)
    for column in columns:
        if kinds[column] == "dates":
            stats.dates.append(column)
        else:
            # An empty cell is a category too.
            stats.categories.add(column=column, values=[""], counts=[stats.rows])
    stats.dates.sort()
    stats.categories.sort(key=attrgetter("column"))
    return report._replace(stats=stats)


def _reorder_columns(report: _ShardReport, names: Sequence[str]) -> _ShardReport:
    """Return the statistics with their columns in the order of `names`, because sites may order columns differently."""
    stats = report.stats
    moments = report.moments
    if stats.columns == names or sorted(stats.columns) != sorted(names) or len({*names}) < len(names):
        return report
    numbers = {name: number for number, name in enumerate(stats.columns)}
    order = [numbers[name] for name in names]
    place = {old: new for new, old in enumerate(order)}
    new = pb.ShardStats()
    new.CopyFrom(stats)
    new.columns[:] = names
    new.dates[:] = sorted(place[column] for column in stats.dates)
    for categories in new.categories:
        categories.column = place[categories.column]
    if new.counts:
        new.counts[:] = [stats.counts[old] for old in order]
    new.categories.sort(key=lambda categories: categories.column)
    if moments is not None:
        count = moments.count if isinstance(moments.count, int) else moments.count[order]
        moments = Moments(count, moments.mean[order], moments.m2[order])
    return report._replace(stats=new, moments=moments)


def _column_kinds(stats: pb.ShardStats) -> dict[int, str]:
    """Return the kind of each column that does not hold numbers."""
    return {each.column: "text" for each in stats.categories} | dict.fromkeys(stats.dates, "dates")


def _is_empty(stats: pb.ShardStats, column: int) -> bool:
    return stats.counts[column : column + 1] == [0]


def _numbers_or_nothing(stats: pb.ShardStats, column: int) -> str:
    return "only empty cells" if _is_empty(stats, column) else "numbers or booleans"


def _describe_column_difference(one: _ShardReport, other: _ShardReport) -> str:
    first = list(one.stats.columns)
    second = list(other.stats.columns)
    for has, lacks, columns, other_columns in ((one, other, first, {*second}), (other, one, second, {*first})):
        if names := [name for name in columns if name not in other_columns]:
            more = f" and {len(names) - 3} more" if len(names) > 3 else ""
            return f"{has} has {', '.join(map(repr, names[:3]))}{more}, which {lacks} does not have"
    place = next(
        (place for place, (x, y) in enumerate(zip(first, second, strict=False)) if x != y), min(len(first), len(second))
    )
    return f"feature {place} is {_name_at(first, place)} in {one} and {_name_at(second, place)} in {other}"


def _name_at(names: list[str], place: int) -> str:
    return repr(names[place]) if place < len(names) else "missing"


def _dataset_stats(shards: list[pb.ShardStats], max_categories: int) -> pb.DatasetStats:
    names = sorted({name for shard in shards for name in shard.names})
    labels = () if names else merge_labels(map(labels_of, shards))
    label_mean, label_deviation = _label_scaling(shards)
    by_column = defaultdict[int, list[pb.Categories]](list)
    for shard in shards:
        for categories in shard.categories:
            by_column[categories.column].append(categories)
    return pb.DatasetStats(
        rows=sum(shard.rows for shard in shards),
        largest_shard_rows=max(shard.rows for shard in shards),
        features=max(shard.features for shard in shards),
        classes=len(names or labels),
        columns=next((shard.columns for shard in shards if shard.columns), ()),
        label=next((shard.label for shard in shards if shard.label), ""),
        notes=[*dict.fromkeys(note for shard in shards for note in shard.notes)][:MAX_NOTES],
        left_out_rows=min(sum(shard.left_out_rows for shard in shards), 2**64 - 1),
        labels=labels_field(labels),
        sparse=any(shard.sparse for shard in shards),
        names=names,
        categories=[_merge_categories(each, not shards[0].features, max_categories) for each in by_column.values()],
        weight=sum(shard.weight for shard in shards),
        squared_weight=sum(shard.squared_weight for shard in shards),
        dates=shards[0].dates,
        label_type=common_type([shard.label_type for shard in shards]),
        label_is_column=any(shard.label_is_column for shard in shards),
        source_version=next((shard.source_version for shard in shards if shard.source_version), ""),
        label_mean=label_mean,
        label_deviation=label_deviation,
        class_sizes=_class_sizes(shards),
        layout=shards[0].layout,
    )


def _label_scaling(shards: list[pb.ShardStats]) -> tuple[float, float]:
    """Return the mean and the deviation of all labels, see `DatasetStats.label_deviation`."""
    if not all(shard.HasField("label_variance") for shard in shards):
        return 0.0, 0.0
    has_weights = any(shard.weight for shard in shards)
    counts = np.array([[shard.weight if has_weights else shard.rows] for shard in shards], np.float64)
    total = combine(
        [
            Moments(count, np.array([shard.label_mean]), count * shard.label_variance)
            for shard, count in zip(shards, counts, strict=True)
        ]
    )
    if total.overflown.size:
        raise DataError("the labels are too large to have a finite deviation: scale them down")
    return float(total.mean[0]), float(total.std[0]) or 1.0


def _class_sizes(shards: list[pb.ShardStats]) -> list[pb.ClassSize]:
    sizes = defaultdict[str, float](float)
    for shard in shards:
        for size in shard.class_sizes:
            sizes[size.label] += size.weight
    return [pb.ClassSize(label=label, weight=sizes[label]) for label in sorted(sizes)]


def _merge_categories(of_column: list[pb.Categories], is_hashed: bool, max_categories: int) -> pb.Categories:
    """Merge a column's categories across all shards. If there are many, only the frequent ones get a feature."""
    column = of_column[0].column
    if is_hashed:
        values = {value for part in of_column for value in part.values}
        if len(values) > max_categories or any(part.many for part in of_column):
            return pb.Categories(column=column, many=True)
        return pb.Categories(column=column, values=sorted(values), whole=all(part.whole for part in of_column))
    counts = Counter[str]()
    for part in of_column:
        counts.update(dict(zip(part.values, part.counts or [2] * len(part.values), strict=True)))
    rest = any(part.rest for part in of_column)
    # Categories without counts are those of an earlier model, which has a feature for each of them.
    if len(counts) > min(FEW_TEXTS, max_categories) and any(part.counts for part in of_column):
        # If few features are allowed, a category that occurs only once does not get one.
        min_count = 2 if max_categories <= FEW_CATEGORIES else 1
        chosen = sorted((-count, value) for value, count in counts.items() if count >= min_count)[:max_categories]
        rest |= len(chosen) < len(counts)
        counts = Counter({value: -count for count, value in chosen})
    merged = pb.Categories(column=column, values=sorted(counts), rest=rest)
    if of_column[0].shares and of_column[0].values == merged.values:
        merged.shares[:] = of_column[0].shares
    elif not rest and (rows := counts.total()):
        merged.shares[:] = [counts[value] / rows for value in merged.values]
    return merged


def _combine_moments(reports: list[_ShardReport], stats: pb.DatasetStats) -> Moments:
    """Return the moments of all rows. A missing value counts as the mean."""
    parts = []
    features = _moment_columns(stats)
    for report in reports:
        if report.moments is None:
            raise DataError(f"the job needs the means of {report}, which sent none")
    # It is safe to allocate `features` values only now that moments of this length are known to have arrived.
    for report in reports:
        assert report.moments is not None
        # In a sparse shard, all features after its last one are zero.
        missing = np.zeros(features - _moment_columns(report.stats))
        mean, m2 = (np.concatenate([part, missing]) for part in (report.moments.mean, report.moments.m2))
        count = report.moments.count
        if not isinstance(count, int):
            count = np.concatenate([count, missing + (report.stats.weight or report.stats.rows)])
        parts.append(Moments(count, mean, m2))
    total = combine(parts)
    if not isinstance(total.count, int):
        if not total.count.any():
            raise DataError("the weights of all rows are 0, or all cells are empty, so there is nothing to learn")
        if (total.count == 0).any():
            column = int(np.argmin(total.count))
            name = repr(stats.columns[column]) if column < len(stats.columns) else str(column)
            raise DataError(f"column {name} has no value in any row. Leave it out: ignore = [{name}]")
        total = Moments(stats.rows, total.mean, total.m2 * (stats.rows / (stats.weight or stats.rows)))
    if total.overflown.size:
        number = int(total.overflown[0])
        feature = f"feature {stats.columns[number]!r}" if number < len(stats.columns) else f"feature {number}"
        largest = max((part.mean[number] for part in parts), key=abs)
        raise DataError(
            f"{feature} has no finite deviation over all shards: its mean is {largest:g} in one of them. Scale the "
            f"column down, leave it out or set {how_to_set('data.standardize', False)}"
        )
    return total
