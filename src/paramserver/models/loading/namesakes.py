"""Keeps modules of the same name apart if they lie in different folders of the user's code.

Python asks no finder for a name that is in `sys.modules`. So once two folders have a name in common, each import of
this name first puts the importing code's own module there. Until then, Python's import functions are left as they are.
"""

from __future__ import annotations

import builtins
import importlib
import sys
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from paramserver.models.loading.import_path import (
    ATTRIBUTE,
    ImportPath,
    beside,
    is_installed,
    path_of_caller,
    program_folders,
)

#: The first folder in which each name was seen.
_seen: dict[str, Path] = {}
#: The names that were seen in several folders.
_shared: set[str] = set()
#: Modules that have made way for a namesake, with their submodules, by their file. They keep their state.
_set_aside: dict[Path | None, dict[str, ModuleType]] = {}


def enter(folder: Path) -> None:
    """Prepare for loading code from a folder: its modules replace their namesakes from other loaded folders."""
    for each in [*map(Path, program_folders()), folder]:
        _shared.update(name for name in _names(each) if _seen.setdefault(name, each) != each)
    for name in _names(folder) & _shared:
        _watch_imports()
        # A namesake of the program matters only if the code imports it.
        with suppress(ImportError):
            claim(name, beside(folder))


def claim(name: str, path: ImportPath) -> None:
    """Make sure that `sys.modules` has no other top-level module of this name than the one that `path` finds.

    Raises:
        ImportError: if the program itself has imported another one.
    """
    if name not in _shared or (wanted := _place(path.find(name))) is None:
        return
    if name in sys.modules:
        spec = getattr(sys.modules[name], "__spec__", None)
        if (loaded := _place(spec)) in (None, wanted):
            return
        if not hasattr(spec, ATTRIBUTE):
            if loaded is None or is_installed(loaded) or not any(map(wanted.is_relative_to, path.after)):
                return
            raise ImportError(
                f"{wanted} cannot be imported, because this program has already imported {loaded} as {name!r}: "
                "rename one of them"
            )
        _set_aside[loaded] = {key: sys.modules.pop(key) for key in [*sys.modules] if key.partition(".")[0] == name}
    sys.modules.update(_set_aside.pop(wanted, {}))


def _names(folder: Path) -> set[str]:
    """Return the names under which something in a folder might be imported."""
    with suppress(OSError):
        names = (entry.name.removesuffix(".py") for entry in folder.iterdir())
        return {name for name in names if name.isidentifier() and not name.startswith("__")}
    return set()


def _place(spec: ModuleSpec | None) -> Path | None:
    """Return the file of a module, or the first folder of a package without `__init__.py`."""
    if spec is None:
        return None
    place = spec.origin if spec.has_location else next(iter(spec.submodule_search_locations or ()), None)
    return Path(place).resolve() if place else None


@cache
def _watch_imports() -> None:
    """Make import statements and `importlib.import_module` call `claim` first."""
    # `import_module` itself cannot be replaced: code may already hold a reference to it.
    bootstrap = vars(importlib)["_bootstrap"]
    statement, function = builtins.__import__, bootstrap._gcd_import

    def before(name: str, importer: dict[str, Any]) -> None:
        if (name := name.partition(".")[0]) not in _shared:
            return
        if (path := path_of_caller()) is not None:
            claim(name, path)
        elif importer and not is_installed(Path(importer.get("__file__") or "")):
            # The program gets its own module too.
            claim(name, ImportPath())

    def import_statement(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        importer = globals if isinstance(globals, dict) else {}
        before(importer.get("__package__") or "" if level else name, importer)
        return statement(name, globals, locals, fromlist, level)

    def import_function(name: str, package: str | None = None, level: int = 0) -> Any:
        before(package or "" if level else name, {})
        return function(name, package, level)

    vars(builtins)["__import__"], bootstrap._gcd_import = import_statement, import_function
