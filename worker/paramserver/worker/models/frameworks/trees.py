"""Functions on trees of arrays, as datasets yield them: pairs, lists and dicts of tensors or arrays."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any


def tree_map(function: Callable[[Any], Any], tree: Any) -> Any:
    """Apply a function to each tensor or array of a tree, and return the results as a tree of the same structure."""
    if hasattr(tree, "dtype") and hasattr(tree, "shape"):
        return function(tree)
    if isinstance(tree, Mapping):
        return {name: tree_map(function, each) for name, each in tree.items()}
    if isinstance(tree, tuple | list):
        found = [tree_map(function, each) for each in tree]
        return type(tree)(*found) if hasattr(tree, "_fields") else type(tree)(found)
    return tree


def tree_leaves(tree: Any) -> list[Any]:
    """Return the tensors or arrays of a tree."""
    found: list[Any] = []
    tree_map(found.append, tree)
    return found


def rows_in(tree: Any) -> int:
    """Return the number of rows of all arrays of a tree; 0 if they differ, or if there are no rows."""
    sizes = {len(each) if each.ndim else 0 for each in tree_leaves(tree)}
    return sizes.pop() if len(sizes) == 1 else 0
