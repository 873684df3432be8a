"""New data together with what a job knows from earlier data, if it starts from an earlier model.

The columns are the same, and so is their scaling. Classes and categories that are new join the earlier ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from paramserver.data.encoding import Encoding
from paramserver.data.standardize import Standardizer
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError
from paramserver.wire.job import DataSection
from paramserver.wire.labels import combined, labels_of, to_send
from paramserver.wire.moments import Moments
from paramserver.worker.shards.survey import Survey

#: The count given to an earlier category, so that it is never dropped as rare.
ALWAYS = 1 << 40


def joined(survey: Survey, earlier: Encoding) -> Survey:
    """Return the survey of a shard of new data with the classes, categories and scaling of the earlier data.

    Raises:
        DataError: if the new data has other columns, or text as label instead of numbers.
    """
    census, scaling = earlier.census, earlier.scaling
    if not survey.sparse and survey.features != census.features:
        raise DataError(f"the data has {survey.features} features, but the earlier data has {census.features}")
    if survey.classes and census.classes and bool(survey.names) != bool(census.names):
        now, before = ("text", "numbers") if survey.names else ("numbers", "text")
        raise DataError(f"the label {survey.label!r} is {now}, but {before} in the earlier data")
    names = sorted({*survey.names, *census.names})
    labels = () if names else combined([labels_of(survey.to_proto(0)), labels_of(census)])
    return replace(
        survey,
        features=max(survey.features, census.features),
        # Decides whether features are centred.
        sparse=census.sparse,
        names=names,
        labels=to_send(labels),
        classes=len(names or labels),
        texts=_texts(survey.texts, census.texts),
        label_type=census.label_type or survey.label_type,
        moments=survey.moments if survey.moments is None or scaling is None else _moments(survey, scaling),
    )


def new_classes(now: pb.Survey | pb.Census, earlier: pb.Census) -> list[str]:
    """Return the classes that the earlier data does not have, for a message."""
    if now.names or earlier.names:
        return [f"class {name!r}" for name in now.names if name not in earlier.names]
    return [f"class {label}" for label in sorted({*labels_of(now)} - {*labels_of(earlier)})]


def new_categories(now: pb.Survey | pb.Census, earlier: pb.Census) -> list[str]:
    """Return the categories that the earlier data does not have, for a message."""
    known = {each.column: {*each.values} for each in earlier.texts}
    return [
        f"{value!r} in column {now.columns[each.column] if now.columns else each.column!r}"
        for each in now.texts
        if each.column in known
        for value in each.values
        if value not in known[each.column]
    ]


def class_places(now: pb.Census, earlier: pb.Census) -> NDArray[np.int64]:
    """Return for each class its number in the earlier data, or −1 if it is new."""
    return _places([*(now.names or labels_of(now))], [*(earlier.names or labels_of(earlier))])


def feature_places(data: DataSection, now: pb.Census, earlier: pb.Census) -> NDArray[np.int64]:
    """Return for each feature its number in the earlier data, or −1 if it is new.

    Raises:
        DataError: if an earlier feature is gone.
    """
    if not now.texts:
        places = np.arange(now.features)
        places[earlier.features :] = -1
        return places
    known = _titles(data, earlier)
    places = _places(_titles(data, now), known)
    if gone := sorted({*range(len(known))} - {*places.tolist()}):
        title = (Encoding(data, earlier).feature_names() or known)[gone[0]]
        raise DataError(
            f"{title!r} is a feature of the earlier model, but with the new data, this column has too many different "
            "texts: leave out rare ones, or train without start"
        )
    return places


def _titles(data: DataSection, census: pb.Census) -> list[str]:
    """Return a different name for each feature, even if columns have no titles, or the same."""
    numbered = pb.Census()
    numbered.CopyFrom(census)
    numbered.columns[:] = map(str, range(census.features))
    return Encoding(data, numbered).feature_names()


def _places(now: Sequence[str | int], earlier: Sequence[str | int]) -> NDArray[np.int64]:
    known = {name: number for number, name in enumerate(earlier)}
    return np.array([known.get(name, -1) for name in now], np.int64)


def _texts(now: Sequence[pb.Texts], earlier: Sequence[pb.Texts]) -> list[pb.Texts]:
    """Return the categories of both, by column."""
    found = {each.column: each for each in earlier}
    for each in now:
        # An earlier text keeps its feature, however rare it has become.
        known = found.get(each.column, pb.Texts())
        # The texts of hashed columns are not counted.
        counts = dict(zip(each.values, each.counts or [1] * len(each.values), strict=True))
        counts = dict(sorted((counts | dict.fromkeys(known.values, ALWAYS)).items()))
        many, rest, whole = each.many or known.many, each.rest or known.rest, each.whole and known.whole
        counts = {} if many else counts
        found[each.column] = pb.Texts(
            column=each.column, values=counts, counts=counts.values(), many=many, rest=rest, whole=whole
        )
    return [found[column] for column in sorted(found)]


def _moments(survey: Survey, earlier: Standardizer) -> Moments:
    """Return the moments of a shard, with the earlier mean and deviation of every feature that has one."""
    own = survey.moments
    assert own is not None
    mean, std = earlier.mean, earlier.std
    # Only sparse data can have more features than the earlier data.
    if own.mean.size > mean.size:
        mean, std = np.append(mean, own.mean[mean.size :]), np.append(std, own.std[std.size :])
    return Moments(survey.rows, mean, survey.rows * np.square(std))
