"""How the workers read the data of a job: columns, classes and scaling."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Self

import numpy as np
from google.protobuf.json_format import MessageToDict
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.built_in import BUILT_IN
from paramserver.models.loading.access import Access
from paramserver.models.loading.model_names import load_model
from paramserver.models.model import classifies
from paramserver.server.controller.statistics.data_statistics import CollectedStats
from paramserver.tabular.columns.hashing import hash_categories
from paramserver.tabular.encoding import Encoding
from paramserver.tabular.linear_units import needs_unit_conversion
from paramserver.tabular.readers.formats import training_reader
from paramserver.tabular.shards.shard import read_shard
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.labels import FEW_TEXTS, MANY_CLASSES, format_labels, kind_of_labels, labels_of
from paramserver.wire.statistics.moments import Moments
from paramserver.wire.statistics.notes import left_out_note

#: What other programs write for a missing value. It may also be a real class, as "NA" is for North America.
_MISSING_VALUE_MARKERS = {"NA", "N/A", "#N/A", "<NA>", "n/a", "NaN", "nan", "NULL", "null", "?"}

#: A description of the data names at most this many sites.
_MAX_SITES_SHOWN = 20
#: Warn if a row at the smallest site outweighs a row at the largest site by more than this factor.
_MAX_ROW_WEIGHT_RATIO = 1.2


@dataclass(frozen=True, eq=False, repr=False)
class TrainingData:
    """The data of a job as its workers read them. `str` gives one line: `150 rows, 4 features, 3 classes, …`."""

    #: Number of rows in all shards.
    rows: int
    #: Number of features; 0 with `data.hash`, where the number is not fixed.
    features: int
    #: Names of the features in the order of θ; empty if the data have none.
    columns: tuple[str, ...]
    #: Name of the label; empty if the data have none.
    label: str
    #: Label of each class, in the order of θ and of predictions; empty if the model predicts values.
    classes: Sequence[int] | Sequence[str]
    #: Guesses about the data that may be wrong, in sentences.
    notes: tuple[str, ...]
    #: Mean of each column, float64, shape (features,), if the job standardises or fills empty cells with it. Else None.
    mean: NDArray[np.float64] | None = None
    #: With `data.standardize` the model sees (x − mean) / deviation. Else None.
    deviation: NDArray[np.float64] | None = None
    #: Names of the features of the model, if they differ from the columns: a text column has one for each category.
    encoded: Sequence[str] = ()
    #: With `data.hash`: the key of each category in the model's embedding tables, such as `{"city=Oslo": 3470…}`.
    #: A column with more than `data.max_categories` categories is left out.
    keys: Mapping[str, int] = field(default_factory=dict)
    #: The statistics that the server has combined.
    stats: pb.DatasetStats = field(default_factory=pb.DatasetStats)

    @property
    def sites(self) -> dict[str, int]:
        """The number of training rows at each site, by its name; empty if the job has no `data.sites`."""
        return dict(sorted((site.name, site.rows) for site in self.stats.sites))

    @classmethod
    def of(cls, status: pb.StatusResponse) -> Self:
        """Return the data description from a status that has the `stats` field."""
        job = Job.from_json(status.job_json)
        return cls.from_encoding(job, encoding_of(job, status))

    @classmethod
    def from_encoding(cls, job: Job, encoding: Encoding) -> Self:
        """Return the description of the data that has this encoding."""
        stats = encoding.stats
        classes: tuple[int, ...] | tuple[str, ...] = tuple(stats.names) or tuple(labels_of(stats))
        is_class = predicts_classes(job, stats)
        notes = [*stats.notes, *filter(None, [single_label_warning(job, stats), _unequal_sites_warning(job, stats)])]
        if stats.left_out_rows:
            notes.append(left_out_note(job.data.missing, stats.left_out_rows))
        for name in sorted(_MISSING_VALUE_MARKERS.intersection(stats.names)):
            notes.append(
                f"the label {name!r} counts as a class. If it stands for a missing label, remove these rows, or empty "
                'their label cells and set missing="drop"'
            )
        options = job.task.options
        has_guessed = options.get("output", "auto") == "auto" and options.get("loss", "squared") == "squared"
        is_float = stats.label_type == "float"
        if job.task.use == "mlp" and has_guessed and is_float and not is_class and 2 < len(classes) <= MANY_CLASSES:
            notes.append(
                f"the label has only {len(classes)} different values, but they are floats, so mlp "
                'predicts numbers: set output="classes" if they are classes'
            )
        if is_class and not stats.names and len(classes) > MANY_CLASSES and 2 * len(classes) > stats.rows:
            notes.append(
                f"the label has {len(classes)} different numbers, and {job.task.use} takes each of them for a class: "
                "use linear_regression or mlp to predict numbers"
            )
        if stats.features:
            notes += _many_categories_notes(job, stats)
        scaling = encoding.scaling_tensors
        return cls(
            rows=stats.rows,
            features=stats.features,
            # Some sources name only a few of their features. With `data.hash` there are 0 features, but all names.
            columns=tuple(stats.columns) if len(stats.columns) == stats.features or not stats.features else (),
            label=stats.label,
            classes=classes if is_class else (),
            notes=tuple(notes),
            mean=scaling.get("mean"),
            deviation=scaling.get("deviation"),
            encoded=encoding.feature_names() if stats.categories and stats.features else (),
            keys=_category_keys(stats) if job.data.hash else {},
            stats=stats,
        )

    def __repr__(self) -> str:
        return f"TrainingData({self})"

    def __str__(self) -> str:
        parts = [f"{self.rows} rows" + (f" ({self.describe_sites()})" if self.sites else "")]
        if self.features:
            parts.append("1 feature" if self.features == 1 else f"{self.features} features")
        if self.classes:
            known = ", ".join(map(str, self.classes)) if len(self.classes) <= 10 else format_labels(self.classes)
            counted = "1 class" if len(self.classes) == 1 else f"{len(self.classes)} classes"
            parts.append(counted if self.classes == tuple(range(len(self.classes))) else f"{counted} ({known})")
        kind = "" if self.classes else "numeric "
        if self.label:
            parts.append(f"{kind}label {self.label!r}")
        elif kind:
            parts.append("numeric labels")
        return ", ".join(parts)

    def describe_sites(self) -> str:
        """Return the rows of the sites in words, such as `100 at north, 300 at south`."""
        parts = [f"{rows} at {name}" for name, rows in self.sites.items()]
        if len(parts) > _MAX_SITES_SHOWN:
            parts = [*parts[:_MAX_SITES_SHOWN], "…"]
        return ", ".join(parts)

    @property
    def scaling(self) -> dict[str, NDArray[np.float64]]:
        """The content of `scaling.safetensors`: `mean` and `deviation`, where the job needs them."""
        arrays = {"mean": self.mean, "deviation": self.deviation}
        return {name: values for name, values in arrays.items() if values is not None}

    def summary(self) -> dict[str, Any]:
        """Return the content of `data.json`: everything except mean and deviation."""
        return {
            "rows": self.rows,
            **({"sites": self.sites} if self.sites else {}),
            "features": self.features,
            "columns": self.columns,
            "label": self.label,
            "classes": self.classes,
            "encoded": self.encoded,
            "keys": self.keys,
            "notes": self.notes,
            "stats": MessageToDict(self.stats),
        }


def encoding_of(job: Job, status: pb.StatusResponse) -> Encoding:
    """Return the encoding of the job's data from a status that has the `stats` field."""
    flat = np.frombuffer(status.moments, "<f8").astype(np.float64)
    return Encoding.from_moments(
        job.data, status.stats, Moments.from_flat(status.stats.rows, flat) if flat.size else None
    )


def single_label_warning(job: Job, stats: pb.DatasetStats) -> str:
    """Warn if all labels are the same; this is known before training. Your own model may not need labels."""
    if job.task.use not in BUILT_IN or stats.classes != 1:
        return ""
    label = repr(stats.names[0]) if stats.names else "the same"
    return f"all labels are {label}, so there is nothing to learn: check the column of labels"


def _many_categories_notes(job: Job, stats: pb.DatasetStats) -> list[str]:
    """Return a note on each column that has too many categories to give each a feature."""
    notes = []
    for categories in stats.categories:
        column = categories.column
        count = len(categories.values)
        # With few categories, `rest` means that a site has withheld some, which has its own note.
        if categories.rest and (not stats.sites or count >= min(FEW_TEXTS, job.data.max_categories)):
            name = repr(stats.columns[column]) if column < len(stats.columns) else str(column)
            if count:
                effect = (
                    f"the {count} most frequent have a feature each, and the others share one. If they are ids, use a "
                    f"sparse model and add {name} to `hash`, so that each gets its own weight"
                )
            else:
                effect = (
                    "each occurs only once, so the column has no effect. For free text, use scikit-learn's "
                    "TfidfVectorizer"
                )
            notes.append(f"column {name} has many different categories: {effect}")
    return notes


def _unequal_sites_warning(job: Job, stats: pb.DatasetStats) -> str:
    """Warn if the rows of some sites count more than those of others."""
    if not stats.sites or job.privacy is not None:
        return ""
    data = job.data
    train = job.train
    small = min(stats.sites, key=lambda site: site.rows)
    large = max(stats.sites, key=lambda site: site.rows)
    factor = large.rows / small.rows
    if train.is_robust:
        why = f'aggregate = {train.aggregate!r} treats all shards alike. Use aggregate="mean"'
    elif data.batch_of == "shard" and data.batch_size:
        in_step = data.batch_size * data.shards_per_site
        factor *= min(in_step, small.rows) / min(in_step, large.rows)
        why = 'every shard has batches of the same size. Use batch_of="step"'
    else:
        needed = math.ceil(stats.rows * data.shards_per_site / small.rows)
        factor = min(factor, needed / (data.batch_size or stats.rows))
        why = f"every step takes a row from each of its shards. Use batch_size={needed} or more"
    if factor <= _MAX_ROW_WEIGHT_RATIO:
        return ""
    return f"{_describe_rows(small, large, factor)}: {why}"


def _describe_rows(small: pb.SiteSize, large: pb.SiteSize, factor: float) -> str:
    return f"a row of site {small.name} counts about {factor:,.1f} times as much as one of {large.name}"


def predicts_classes(job: Job, stats: pb.DatasetStats) -> bool:
    """Return whether the labels are classes for the model of a job."""
    kind = kind_of_labels(stats)
    if job.task.use not in BUILT_IN:
        return kind != "values"
    nothing = np.empty(0)
    return classifies(load_model(job.task.use, job.task.options), Batch(nothing, nothing, stats.classes, kind=kind))


def read_encoding(job: Job, access: Access) -> Encoding:
    """Read the training data of a job in this process, and return the encoding that its workers would use.

    Raises:
        DataError: if the data are malformed.
    """
    reader = training_reader(job, access)
    collected = CollectedStats()
    for number in range(job.data.shards):
        collected.hold(*read_shard(job, reader, number).stats())
    stats, moments = collected.combine(job.data.needs_moments, job.data.max_categories)
    return Encoding.from_moments(job.data, stats, moments)


def _category_keys(stats: pb.DatasetStats) -> dict[str, int]:
    """Return the keys of the categories of hashed columns."""
    key_of: dict[str, int] = {}
    for categories in stats.categories:
        name = stats.columns[categories.column] if categories.column < len(stats.columns) else str(categories.column)
        keys = hash_categories(name, categories.values)
        key_of |= {f"{name}={category}": key for category, key in zip(categories.values, keys.tolist(), strict=True)}
    return key_of


def scaling_for_export(status: pb.StatusResponse) -> dict[str, NDArray[np.float64]]:
    """Return the statistics that are needed, besides the parameters, to predict with the job of a status."""
    job = Job.from_json(status.job_json)
    stats = status.stats
    tensors = encoding_of(job, status).scaling_tensors
    if needs_unit_conversion(job):
        return {"mean": tensors["mean"]} if job.data.missing == "mean" else {}
    if stats.label_deviation and not predicts_classes(job, stats):
        tensors |= {"label_mean": np.array([stats.label_mean]), "label_deviation": np.array([stats.label_deviation])}
    return tensors
