"""What a private job requires of a table, and how it hides the labels."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from paramserver.models.framework_model import reads_examples
from paramserver.models.model import Model
from paramserver.tabular.models.linear import LogisticRegression
from paramserver.tabular.models.mlp import Mlp
from paramserver.tabular.readers.tables.csv_dialect import NUMBER
from paramserver.tabular.source import EmptyCell
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job.schema import Job
from paramserver.wire.statistics.labels import format_labels, labels_field


def check_and_hide_labels(job: Job, stats: pb.ShardStats, model: Model) -> None:
    """Refuse data that a private job cannot use, and replace the labels in `stats` with `privacy.classes`.

    Raises:
        DataError: if the shape of the model would depend on the values in the data.
    """
    assert job.privacy is not None
    for categories in stats.categories:
        column = stats.columns[categories.column] if stats.columns else categories.column
        raise DataError(
            f"column {column!r} has categories, which cannot be combined with privacy: the model would reveal which of "
            "them occur. Leave it out, or use pandas.get_dummies with a fixed list of categories; see docs/privacy.md"
        )
    # The columns of an array are called 0, 1, 2, …
    if any(NUMBER.fullmatch(name) and name != str(index) for index, name in enumerate(stats.columns)):
        raise DataError(
            "a column name is a number, so the header may be a private row, which the model would reveal: give every "
            "column a name with letters"
        )
    if stats.weight:
        raise DataError("row weights cannot be combined with privacy, because they are divided by their exact sum")
    if stats.sparse:
        raise DataError("sparse data cannot be combined with privacy: use dense rows with a fixed list of columns")
    if reads_examples(model):
        return
    classes = job.privacy.classes
    if not classes:
        if stats.names or _may_classify(model, stats):
            hint = ', or set output="value" to predict numbers' if isinstance(model, Mlp) else ""
            raise DataError(
                "a private job cannot read its classes from the data: list all possible labels in privacy.classes, "
                f"such as [0, 1] or ['no', 'yes']{hint}"
            )
        stats.classes = 0
        stats.labels[:] = ()
        stats.label_type = "float"
        return
    labels = stats.names or stats.labels or range(stats.classes)
    if not labels or not {*labels} <= {*classes}:
        raise DataError(
            f"the data have a label that is not in privacy.classes ({format_labels(classes)}): list all possible "
            f"labels, as {'strings' if stats.names else 'whole numbers'}, exactly as they are in the data"
        )
    stats.classes = len(classes)
    if stats.names:
        stats.names[:] = map(str, classes)
    else:
        stats.labels[:] = labels_field([*map(int, classes)])
        stats.label_type = "bool" if isinstance(classes[0], bool) else "whole"


def _may_classify(model: Model, stats: pb.ShardStats) -> bool:
    if isinstance(model, Mlp):
        return model.loss == "squared" and model.output != "value" and stats.classes > 0
    return isinstance(model, LogisticRegression)


@contextmanager
def privacy_aware_errors(job: Job) -> Iterator[None]:
    """Replace the advice in an `EmptyCell` error if the job is private, which a source cannot know."""
    try:
        yield
    except EmptyCell as error:
        if job.privacy is None:
            raise
        raise EmptyCell(
            error.cell,
            "With privacy, fill such cells yourself with a value that does not depend on the data, or remove "
            "their rows",
        ) from None
