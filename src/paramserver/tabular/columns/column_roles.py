"""Finds the features, the label and the weights among the columns of a table, by name or by number."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from paramserver.tabular.columns.cells import Kind
from paramserver.wire.errors import DataError, did_you_mean
from paramserver.wire.security.printable import printable
from paramserver.wire.statistics.labels import FEW_CATEGORIES

#: Names that pandas and pyarrow give to row numbers and other columns without a name.
UNNAMED_COLUMN_PATTERN = re.compile(r"Unnamed: \d+(\.\d+)*|__index_level_\d+__")

#: In a table without a header, the label's name is this prefix followed by its column number.
UNNAMED_LABEL_PREFIX = "column "

#: Stands for all features in `ColumnChoice.hash`.
ALL_FEATURES = "*"


@dataclass(frozen=True, slots=True, kw_only=True)
class ColumnChoice:
    """What to read from a table. Columns are given by name or by number."""

    label: str = ""
    #: Columns whose cells become the keys of an embedding table.
    hash: Sequence[str] = ()
    #: The categories of a hashed column are listed for the user, unless there are more than this.
    max_categories: int = FEW_CATEGORIES
    #: The columns to use as features; empty: all others.
    features: Sequence[str] = ()
    ignore: Sequence[str] = ()
    #: Numeric columns to treat as categories.
    categories: Sequence[str] = ()
    #: The column of row weights.
    weight: str = ""
    #: Whether missing values become NaN. Otherwise they are an error.
    allow_missing: bool = False
    #: False for new rows, which need no label.
    has_label: bool = True
    #: The columns of the training data; None when reading the training data itself.
    known: TrainingColumns | None = None
    #: Whether the rows train an earlier model further. `known` then has the columns of that model.
    is_warm_start: bool = False


@dataclass(frozen=True, slots=True)
class TrainingColumns:
    """The columns of the training data."""

    #: The names of the features.
    columns: Sequence[str]
    #: The name of the label.
    label: str
    #: The kind of each feature that is not a number, by its index.
    kinds: dict[int, Kind]
    has_text_label: bool
    #: Number of features. It is needed for new rows without a header.
    features: int


class Roles(NamedTuple):
    """The names of the columns that are used."""

    features: tuple[str, ...]
    #: None if new rows have no label.
    label: str | None
    weight: str | None = None


class Columns:
    """The columns of a table.

    Args:
        origin: the source, for error messages.
        names: the names of the columns, as `clean_names` returns them.
        choice: what to read.
        index: the columns that were the index of a pandas table. Like those without a name, they are left out unless
            `choice` asks for them.
        has_header: False if the names are numbers, because the table has no header.
        partitions: the columns that come from the names of folders. They are the label only if `choice` says so.
    """

    def __init__(
        self,
        origin: str,
        names: Sequence[str],
        choice: ColumnChoice,
        index: Collection[str] = (),
        *,
        has_header: bool = True,
        partitions: Collection[str] = (),
    ) -> None:
        self.origin = origin
        self.choice = choice
        self.has_header = has_header
        self.partitions = partitions
        known = () if choice.known is None else (*choice.known.columns, choice.known.label)
        named = {*map(_clean, (choice.label, choice.weight, *choice.features)), *known}
        self.left_out = [
            name for name in names if name not in named and (name in index or UNNAMED_COLUMN_PATTERN.fullmatch(name))
        ]
        self.names = [name for name in names if name not in self.left_out]

    def find(self, use: str, wanted: str) -> str:
        """Return the name of a column that is given by name or number; negative numbers count from the end.

        Raises:
            DataError: if there is no such column; `use` is the key that names it.
        """
        name = _clean(wanted)
        count = len(self.names)
        if name not in self.names and name.removeprefix("-").isdigit() and -count <= int(name) < count:
            name = self.names[int(name)]
        if name not in self.names:
            raise self._missing_column_error(name, f"there is no column {name!r} for `{use}`")
        return name

    def roles(self) -> Roles:
        """Return what each column is used for.

        Raises:
            DataError: if a column is missing, has two uses, or has the name of another one, or if there is no feature.
        """
        choice = self.choice
        known = self.choice.known
        if known is not None and known.columns and self.has_header:
            roles = self._roles_from_training(known)
        elif known is not None and not choice.has_label and len(self.names) == known.features:
            # New rows in an array have the columns of the training data, except those that training left out.
            roles = Roles(tuple(self.names), None)
        else:
            roles = self._roles_from_choice()
        for name, count in Counter(self.names).items():
            if count > 1 and name in (*roles.features, roles.label):
                raise DataError(
                    f"{self.origin}: {count} columns have the name {name!r}: give each its own, or leave them out: "
                    f"ignore = [{name!r}]"
                )
        return roles

    def _roles_from_choice(self) -> Roles:
        choice = self.choice
        weight = self.find("weight", choice.weight) if choice.weight else None
        ignored = [self.find("ignore", name) for name in choice.ignore]
        chosen = [self.find("features", name) for name in choice.features]
        remaining = [name for name in self.names if name not in ignored and name != weight]
        known = choice.known
        number = ""
        if known is not None and known.label.startswith(UNNAMED_LABEL_PREFIX):
            number = known.label.removeprefix(UNNAMED_LABEL_PREFIX)
        label = None
        # New rows may still include the label column, which is then ignored.
        if choice.has_label or (number and known is not None and len(remaining) == known.features + 1):
            free = [name for name in remaining if name not in (*chosen, *self.partitions)] or self.names
            wanted = choice.label or number
            label = self.find("label", wanted) if wanted else free[-1]
        _check_no_role_conflict(
            self.origin, {"label": [label], "weight": [weight], "ignore": ignored, "features": chosen}
        )
        features = tuple(chosen or [name for name in remaining if name != label])
        if not features:
            raise DataError(
                f"{self.origin}: there is no feature besides the label {label!r}. Columns without a name do not count"
            )
        return Roles(features, label if choice.has_label else None, weight)

    def _roles_from_training(self, known: TrainingColumns) -> Roles:
        """Find the columns by their names in the training data."""
        choice = self.choice
        features = tuple(known.columns)
        for name in features:
            if name not in self.names:
                raise self._missing_column_error(name, f"column {name!r} of the training data is missing")
        weight = _clean(choice.weight) if _clean(choice.weight) in self.names else None
        if not choice.has_label:
            return Roles(features, None, weight)
        unused = {*features, *map(_clean, choice.ignore), weight}
        others = [name for name in self.names if name not in unused]
        named = [name for name in (_clean(choice.label), known.label) if name in self.names]
        if not named and len(others) != 1:
            problem = f"may be any of {', '.join(others)}" if others else "is missing"
            raise DataError(f"{self.origin}: the label {problem}; name its column in `label`")
        return Roles(features, (named or others)[0], weight)

    def _missing_column_error(self, name: str, problem: str) -> DataError:
        hint = did_you_mean(name, self.names) or "."
        return DataError(f"{self.origin}: {problem}{hint} Columns: {', '.join(self.names)}")


def _check_no_role_conflict(origin: str, uses: Mapping[str, Collection[str | None]]) -> None:
    """Check that no column is named in two keys of the job.

    Raises:
        DataError: if one is.
    """
    key_of: dict[str, str] = {}
    for key, names in uses.items():
        for name in names:
            if name is not None and key_of.setdefault(name, key) != key:
                raise DataError(f"{origin}: column {name!r} cannot be in `{key_of[name]}` and in `{key}`")


def clean_names(names: Sequence[str]) -> list[str]:
    """Return names without spaces around them. A column without a name is named as pandas would name it."""
    return [_clean(name) or f"Unnamed: {index}" for index, name in enumerate(names)]


def _clean(name: str) -> str:
    # Make the name printable, so that it matches the names in the dataset statistics.
    return printable(name.strip())
