"""Finds the features, the label and the weights among the columns of a table.

The job's names and numbers are resolved once, in the training data. Other data is matched with that result: by name if
both have names, and otherwise by position.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from paramserver.tabular.columns.cells import Kind
from paramserver.tabular.columns.positions import match_positions
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.errors import DataError, did_you_mean
from paramserver.wire.security.printable import printable
from paramserver.wire.statistics.labels import FEW_CATEGORIES

#: Names that pandas and pyarrow give to row numbers and other columns without a name.
UNNAMED_COLUMN_PATTERN = re.compile(r"Unnamed: \d+(\.\d+)*|__index_level_\d+__")

#: In a table without a header, the label's name is this prefix followed by its column number.
UNNAMED_LABEL_PREFIX = "column "

#: Stands for all features in `ColumnChoice.hash`.
ALL_FEATURES = "*"

_HEADER_ADVICE = "If the first line of a csv file is a row, name its columns in `columns`"


@dataclass(frozen=True, slots=True, kw_only=True)
class ColumnChoice:
    """What to read from a table. Columns are given by name or by number."""

    label: str = ""
    #: The names of the columns of a csv file without a header.
    columns: Sequence[str] = ()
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
    #: Number of features; 0 if `columns` has all of them.
    features: int
    layout: pb.ColumnLayout = field(default_factory=pb.ColumnLayout)

    @property
    def has_names(self) -> bool:
        """Whether the features had names, and not only numbers."""
        return bool(self.columns) and self.features in (0, len(self.columns)) and not self.layout.is_numbered

    def has_numbers(self, width: int) -> bool:
        """Return whether other data with this many columns must have a column of numbers."""
        has_numeric_feature = (self.features or len(self.columns)) > len({*self.kinds, *self.layout.hashed})
        return has_numeric_feature or (width == self.layout.width and not self.has_text_label)


class Roles(NamedTuple):
    """The names of the columns that are used."""

    features: tuple[str, ...]
    #: None if new rows have no label.
    label: str | None
    weight: str | None = None
    #: The features that become keys, in the order of `hash`.
    hashed: tuple[str, ...] = ()


class Columns:
    """The columns of a table.

    Args:
        origin: the source, for error messages.
        names: the names of the columns, as `clean_names` returns them.
        choice: what to read.
        index: the columns that were the index of a pandas table. Like those without a name, they are left out unless
            `choice` asks for them.
        has_header: False if the names are numbers, because the table has no header.
        is_csv_without_header: whether the first line of a csv file is a row. `choice.columns` may have named it.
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
        is_csv_without_header: bool = False,
        partitions: Collection[str] = (),
    ) -> None:
        self.origin = origin
        self.choice = choice
        self.has_header = has_header
        self.partitions = partitions
        self._is_csv_without_header = is_csv_without_header
        known = () if choice.known is None else (*choice.known.columns, choice.known.label)
        named = {*map(_clean, (choice.label, choice.weight, *choice.features)), *known}
        self.left_out = [
            name for name in names if name not in named and (name in index or UNNAMED_COLUMN_PATTERN.fullmatch(name))
        ]
        self.names = [name for name in names if name not in self.left_out]

    def resolve(self, wanted: str) -> str:
        """Return the name that a name or a number stands for; negative numbers count from the end."""
        name = _clean(wanted)
        count = len(self.names)
        is_number = name not in self.names and name.removeprefix("-").isdigit() and -count <= int(name) < count
        return self.names[int(name)] if is_number else name

    def find(self, use: str, wanted: str) -> str:
        """Like `resolve`, for a column that must exist.

        Raises:
            DataError: if there is no such column; `use` is the key that names it.
        """
        name = self.resolve(wanted)
        if name not in self.names:
            raise self._missing_column_error(name, f"there is no column {name!r} for `{use}`")
        return name

    def roles(self) -> Roles:
        """Return what each column is used for.

        Raises:
            DataError: if a column is missing, has two uses, or has the name of another one, or if there is no feature.
        """
        known = self.choice.known
        if known is None:
            roles = self._roles_from_choice()
        elif self._has_names_of(known):
            roles = self._roles_by_name(known)
        elif self.choice.is_warm_start:
            # These rows are training data, so the job's own settings describe them.
            roles = self._roles_from_choice()
            self._check_same_keys(roles, known)
        else:
            roles = self._roles_by_position(known)
        if known is not None:
            roles = roles._replace(hashed=tuple(roles.features[index] for index in known.layout.hashed))
        self._check_distinct_names(roles)
        return roles

    def layout(self, roles: Roles) -> pb.ColumnLayout:
        """Return where the columns of `roles` are, so that other data can be read in the same way."""
        position = {name: number for number, name in enumerate(self.names)}
        used = {*roles.features, roles.label, roles.weight}
        features = [position[name] for name in roles.features]
        is_reordered = features != sorted(features)
        known = self.choice.known
        return pb.ColumnLayout(
            width=len(self.names) - len(self.partitions),
            label=None if roles.label is None else position[roles.label],
            weight=None if roles.weight is None else position[roles.weight],
            weight_name=roles.weight,
            chosen=features if is_reordered or self.choice.features else (),
            ignored=() if self.choice.features else [n for n, name in enumerate(self.names) if name not in used],
            hashed=map(roles.features.index, roles.hashed),
            is_numbered=self.lists_numbers(roles) if known is None else known.layout.is_numbered,
            is_csv_without_header=self._is_csv_without_header,
        )

    def lists_numbers(self, roles: Roles) -> bool:
        """Return whether features without names are listed by their numbers. Keys and partitions need a name."""
        return not self.has_header and bool(roles.hashed or self.partitions)

    def _has_names_of(self, known: TrainingColumns) -> bool:
        """Return whether the columns can be matched by name. A selection in pandas keeps their numbers."""
        if known.has_names or not self.has_header:
            return self.has_header
        are_positions = self.names == [*map(str, range(len(self.names)))]
        return known.layout.is_numbered and not are_positions and {*known.columns} <= {*self.names}

    def _check_same_keys(self, roles: Roles, known: TrainingColumns) -> None:
        hashed = {*map(roles.features.index, roles.hashed)}
        if known.layout.hashed and (len(roles.features), hashed) != (len(known.columns), {*known.layout.hashed}):
            raise DataError(
                f"{self.origin}: the features {', '.join(roles.features)} are matched by position with those of the "
                f"earlier model, {', '.join(known.columns)}, but their number or the hashed ones differ"
            )

    def _check_distinct_names(self, roles: Roles) -> None:
        for name, count in Counter(self.names).items():
            if count > 1 and name in (*roles.features, roles.label):
                raise DataError(
                    f"{self.origin}: {count} columns have the name {name!r}: give each its own, or leave them out: "
                    f"ignore = [{name!r}]. {_HEADER_ADVICE}"
                )

    def _roles_from_choice(self) -> Roles:
        choice = self.choice
        weight = self.find("weight", choice.weight) if choice.weight else None
        ignored = [self.find("ignore", name) for name in choice.ignore]
        chosen = [self.find("features", name) for name in choice.features]
        remaining = [name for name in self.names if name not in ignored and name != weight]
        label = None
        if choice.has_label:
            free = [name for name in remaining if name not in (*chosen, *self.partitions)] or self.names
            wanted = choice.label or self._earlier_label()
            label = self.find("label", wanted) if wanted else free[-1]
        _check_no_role_conflict(
            self.origin, {"label": [label], "weight": [weight], "ignore": ignored, "features": chosen}
        )
        features = tuple(chosen or [name for name in remaining if name != label])
        if not features:
            raise DataError(
                f"{self.origin}: there is no feature besides the label {label!r}. Columns without a name do not count"
            )
        hashed = features if [*choice.hash] == [ALL_FEATURES] else [self.find("hash", name) for name in choice.hash]
        if unused := {*hashed} - {*features}:
            why = ": it is the label" if min(unused) == label else ""
            raise DataError(f"{self.origin}: column {min(unused)!r} is in `hash`, but is no feature{why}")
        return Roles(features, label, weight, tuple(dict.fromkeys(hashed)))

    def _earlier_label(self) -> str:
        """Return the number of the label in the earlier data of a warm start; empty if it does not apply here."""
        known = self.choice.known
        if known is None or not known.layout.HasField("label"):
            return ""
        is_alike = not known.has_names or known.layout.width == len(self.names) - len(self.partitions)
        return str(known.layout.label) if is_alike else ""

    def _roles_by_name(self, known: TrainingColumns) -> Roles:
        """Find the columns by their names in the training data."""
        choice = self.choice
        features = tuple(known.columns)
        for name in features:
            self._check_has(name)
        weight = self._first_of(_clean(choice.weight), known.layout.weight_name) if choice.weight else None
        if choice.weight and choice.is_warm_start:
            weight = self.find("weight", choice.weight)
        if not choice.has_label:
            return Roles(features, None, weight)
        if label := self._first_of(_clean(choice.label), known.label, known.label.removeprefix(UNNAMED_LABEL_PREFIX)):
            return Roles(features, label, weight)
        unused = {*features, *map(_clean, choice.ignore), weight}
        others = [name for name in self.names if name not in unused]
        if len(others) != 1:
            problem = f"may be any of {', '.join(others)}" if others else "is missing"
            raise DataError(f"{self.origin}: the label {problem}; name its column in `label`")
        return Roles(features, others[0], weight)

    def _roles_by_position(self, known: TrainingColumns) -> Roles:
        """Find the columns by their positions in the training data. Only partitions and a label can have names."""
        choice = self.choice
        names = [name for name in (_clean(choice.label), known.label) if not name.isdigit()]
        label = self._first_of(*names) if choice.has_label else None
        stored = [name for name in self.names if name not in self.partitions and name != label]
        in_folders = [index for index, name in enumerate(known.columns) if name in self.partitions]
        positions = match_positions(
            self.origin,
            known.layout,
            known.features or len(known.columns),
            len(stored),
            needs_label=choice.has_label and label is None,
            in_folders=in_folders,
            had_names=known.has_names,
        )
        features = []
        for index, position in enumerate(positions.features):
            if position is None:
                self._check_has(known.columns[index])
            features.append(known.columns[index] if position is None else stored[position])
        if positions.label is not None:
            label = stored[positions.label]
        weight = stored[positions.weight] if choice.weight and positions.weight is not None else None
        return Roles(tuple(features), label, weight)

    def _first_of(self, *names: str) -> str | None:
        return next((name for name in names if name in self.names), None)

    def _check_has(self, name: str) -> None:
        if name not in self.names:
            raise self._missing_column_error(name, f"column {name!r} of the training data is missing")

    def _missing_column_error(self, name: str, problem: str) -> DataError:
        hint = did_you_mean(name, self.names) or "."
        advice = f". {_HEADER_ADVICE}" if any(each.isdigit() for each in self.names) else ""
        return DataError(f"{self.origin}: {problem}{hint} Columns: {', '.join(self.names)}{advice}")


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


def check_no_given_names(origin: str, choice: ColumnChoice) -> None:
    """Refuse `columns` for training data that is not csv."""
    if choice.columns and choice.known is None:
        raise DataError(f"`columns` applies only to csv files, and {origin} is not a csv file: leave it out")


def clean_names(names: Sequence[str]) -> list[str]:
    """Return names without spaces around them. A column without a name is named as pandas would name it."""
    return [_clean(name) or f"Unnamed: {index}" for index, name in enumerate(names)]


def _clean(name: str) -> str:
    # Make the name printable, so that it matches the names in the dataset statistics.
    return printable(name.strip())
