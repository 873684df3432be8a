"""Finds the names that the user's code defines, without running it."""

from __future__ import annotations

import ast
from contextlib import suppress


def tree_of(source: bytes) -> ast.Module:
    """Return the syntax tree of a module.

    Raises:
        SyntaxError, ValueError, RecursionError: if it is not valid Python.
    """
    for _ in range(10):
        # Python 3.11 raises SystemError if another thread builds a tree at the same time.
        with suppress(SystemError):
            return ast.parse(source)
    return ast.parse(source)


def defined_names(source: bytes) -> dict[str, str] | None:
    """Return the names that a module has at its top level, each with the module that it is imported from, or "".

    Returns None if only running the module can tell: it imports `*`, has a `__getattr__`, or is not valid Python.
    """
    try:
        waiting: list[ast.AST] = [tree_of(source)]
    except (SyntaxError, ValueError):
        return None
    found: dict[str, str] = {}
    while waiting:
        node = waiting.pop()
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                found[name] = ""
                # Names inside a function or class are not at the top level.
                continue
            case ast.Name(id=name, ctx=ast.Store()):
                found[name] = ""
            case ast.Import(names=names):
                # A definition takes precedence: it may be the fallback for a failed import.
                found = {each.asname or each.name.partition(".")[0]: each.name for each in names} | found
            case ast.ImportFrom(names=names, module=module, level=level):
                # A relative import is from the module's own package.
                found = {each.asname or each.name: "" if level else module or "" for each in names} | found
        waiting += ast.iter_child_nodes(node)
    return None if found.keys() & {"*", "__getattr__"} else found
