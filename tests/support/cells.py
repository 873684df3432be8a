"""Converts a tabular source to plain values that tests can compare."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from paramserver.tabular.source import Source


def cells(source: Source) -> tuple[list[Any], list[Any]]:
    """Return the columns and labels of a source, with texts instead of their codes and None for empty cells."""
    x, y = source.read(0, source.rows)
    columns = [_shown(part, source.categories.get(column)) for column, part in enumerate(x.T.tolist())]
    return columns, _shown(y.tolist(), source.label_categories)


def _shown(values: list[Any], texts: Sequence[str] | None) -> list[Any]:
    shown = [None if value != value else value for value in values]
    return shown if texts is None else [None if value is None else texts[int(value)] for value in shown]
