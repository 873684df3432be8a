"""Imports a module as soon as the program imports a library. This module does not import that library."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


def import_after(library: str, follower: str) -> None:
    """Import `follower` now if `library` is loaded, and otherwise right after it."""
    if sys.modules.get(library) is None:
        sys.meta_path.insert(0, _Finder(library, follower))
    else:
        import_module(follower)


class _Finder:
    """Lets the other finders find the library, and removes itself once that is loaded."""

    def __init__(self, library: str, follower: str) -> None:
        self._library = library
        self._follower = follower

    def find_spec(self, name: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != self._library:
            return None
        others = (each for each in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(each, "find_spec"))
        spec = next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
        if spec is None or spec.loader is None:
            return spec
        loader, execute = spec.loader, spec.loader.exec_module

        def execute_and_follow(module: ModuleType) -> None:
            del loader.exec_module
            execute(module)
            sys.meta_path.remove(self)
            import_module(self._follower)

        loader.exec_module = execute_and_follow  # type: ignore[method-assign]
        return spec
