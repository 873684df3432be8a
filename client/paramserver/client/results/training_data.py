"""How the workers read the data of a job: columns, classes and scaling."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

import numpy as np
from google.protobuf.json_format import MessageToDict
from numpy.typing import NDArray

from paramserver.client.results.evaluate import scaling_of
from paramserver.client.results.files import write_theta
from paramserver.client.training.learning_checks import one_label
from paramserver.data.encoding import Encoding, Standardizer
from paramserver.data.sparse import hashed
from paramserver.server.job.data_statistics import CollectedStats
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job import Job
from paramserver.wire.labels import MANY_CLASSES, kind_of_labels, labels_of, listed
from paramserver.worker.models import classifies, load_model
from paramserver.worker.models.loading import BUILT_IN
from paramserver.worker.shards.batches import Batch
from paramserver.worker.shards.shard import Shard, open_data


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

    @classmethod
    def of(cls, status: pb.StatusResponse) -> Self:
        """Return the data description from a status that has the `stats` field."""
        job, stats = Job.from_json(status.job_json), status.stats
        classes: tuple[int, ...] | tuple[str, ...] = tuple(stats.names) or tuple(labels_of(stats))
        is_class = predicts_classes(job, stats)
        notes = [*stats.notes, *filter(None, [one_label(job, stats)])]
        if job.task.use in ("mlp", "factorization_machine") and not is_class and 2 < len(classes) <= MANY_CLASSES:
            notes.append(
                f"the label has only {len(classes)} different values, but the type of fractions, so {job.task.use} "
                'predicts numbers: set the option output = "classes" if they are classes'
            )
        if is_class and not stats.names and len(classes) > MANY_CLASSES and 2 * len(classes) > stats.rows:
            notes.append(
                f"the label has {len(classes)} different numbers, and {job.task.use} takes each of them for a class: "
                "use linear_regression or mlp to predict numbers"
            )
        for each in stats.categories if stats.features else ():
            if each.rest:
                name = repr(stats.columns[each.column]) if each.column < len(stats.columns) else str(each.column)
                known = len(each.values)
                effect = (
                    f"the {known} most frequent have a feature each, and the others share one"
                    if known
                    else "each occurs only once, so the column has no effect. For free text, use scikit-learn's "
                    "TfidfVectorizer"
                )
                notes.append(f"column {name} has many different categories: {effect}")
        scaling = scaling_tensors(job, stats, scaling_of(status))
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
            encoded=Encoding(job.data, stats).feature_names() if stats.categories and stats.features else (),
            keys=_keys(stats) if job.data.hash else {},
            stats=stats,
        )

    def __repr__(self) -> str:
        return f"TrainingData({self})"

    def __str__(self) -> str:
        parts = [f"{self.rows} rows"]
        if self.features:
            parts.append(f"{self.features} feature{'s' * (self.features != 1)}")
        if self.classes:
            known = ", ".join(map(str, self.classes)) if len(self.classes) <= 10 else listed(self.classes)
            counted = f"{len(self.classes)} class{'es' * (len(self.classes) != 1)}"
            parts.append(counted if self.classes == tuple(range(len(self.classes))) else f"{counted} ({known})")
        else:
            parts.append("values to predict")
        if self.label:
            parts.append(f"label {self.label!r}")
        return ", ".join(parts)

    def summary(self) -> dict[str, Any]:
        """Return the content of `data.json`: everything except mean and deviation."""
        return {
            "rows": self.rows,
            "features": self.features,
            "columns": self.columns,
            "label": self.label,
            "classes": self.classes,
            "encoded": self.encoded,
            "keys": self.keys,
            "notes": self.notes,
            "stats": MessageToDict(self.stats),
        }


def predicts_classes(job: Job, stats: pb.DatasetStats) -> bool:
    """Return whether the labels are classes for the model of a job."""
    kind = kind_of_labels(stats)
    if job.task.use not in BUILT_IN:
        return kind != "values"
    nothing = np.empty(0)
    return classifies(load_model(job.task.use, job.task.options), Batch(nothing, nothing, stats.classes, kind=kind))


def read_encoding(job: Job) -> Encoding:
    """Read the training data of a job in this process, and return the encoding that its workers would use.

    Raises:
        DataError: if the data are malformed.
    """
    source, collected = open_data(job), CollectedStats()
    for number in range(job.data.shards):
        collected.hold(*Shard(job, number, source).stats())
    stats, moments = collected.combine(job.data.needs_moments, job.data.max_categories)
    return Encoding(job.data, stats, None if moments is None else Standardizer.from_moments(moments))


def _keys(stats: pb.DatasetStats) -> dict[str, int]:
    """Return the keys of the categories of hashed columns."""
    found: dict[str, int] = {}
    for each in stats.categories:
        name = stats.columns[each.column] if each.column < len(stats.columns) else str(each.column)
        keys = hashed(name, each.values, np.arange(len(each.values)))
        found |= {f"{name}={category}": key for category, key in zip(each.values, keys.tolist(), strict=True)}
    return found


def scaling_tensors(job: Job, stats: pb.DatasetStats, scaling: Standardizer | None) -> dict[str, NDArray[np.float64]]:
    """Return `mean` and `deviation` of the columns, each only if the job uses it."""
    if scaling is None:
        return {}
    # Sparse features are not centred, so that zeros stay zeros.
    return {"mean": scaling.mean * (not stats.sparse)} | ({"deviation": scaling.std} if job.data.standardize else {})


def write_scaling(path: Path, data: TrainingData) -> bool:
    """Write `mean` and `deviation` to a file. Return False if the job has neither."""
    found = {"mean": data.mean, "deviation": data.deviation}
    arrays = {name: values for name, values in found.items() if values is not None}
    if arrays:
        write_theta(path, arrays)
    return bool(arrays)
