"""Puts the folders of the user's code on `sys.path`, so that this code can import its neighbours at any time.

A folder is appended, so it hides neither an installed module nor one of the calling program. All projects in a process
share `sys.path`, so `_ClashGuard` handles the names that several folders have.
"""

from __future__ import annotations

import csv
import hashlib
import importlib.util
import logging
import os
import sys
import sysconfig
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from itertools import takewhile
from pathlib import Path
from types import CodeType, ModuleType

from paramserver.models.loading.path_rules import PACKAGE_FOLDERS, casefolded_parts
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

#: Name of the module spec attribute that records the file's digest at import time.
DIGEST_ATTRIBUTE = "__paramserver_digest__"

_PACKAGE_FOLDER = Path(sys.modules["paramserver"].__path__[0]).resolve()

#: In an editable install, three subpackages are top-level folders of the clone.
_TOP_LEVEL_SUBPACKAGES = ("server", "worker", "client") if _PACKAGE_FOLDER.parent.name == "src" else ()

#: Folders of installed code: the standard library, third-party packages and paramserver itself.
_INSTALLED_FOLDERS = frozenset(
    casefolded_parts(path.resolve())
    for path in (
        *(Path(sysconfig.get_path(name)) for name in ("stdlib", "platstdlib", "purelib", "platlib")),
        _PACKAGE_FOLDER,
        *(_PACKAGE_FOLDER.parents[1] / name for name in _TOP_LEVEL_SUBPACKAGES),
    )
)

#: The entries that `add_folder` has appended to `sys.path`.
added_folders: list[str] = []

#: The file of each module that loaded code is known to import. A method may import it much later.
claimed: dict[str, Path] = {}


def add_folder(folder: Path) -> None:
    """Append a folder to `sys.path`. Call this only for a folder whose code is allowed to run."""
    if _ClashGuard not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _ClashGuard)
    entry = os.path.realpath(folder)
    if entry not in sys.path:
        added_folders.append(entry)
        sys.path.append(entry)


def add_writer_path(folders: Sequence[str]) -> None:
    """Add the search path of the program that has pickled an object. Call this only if the object may run.

    If that program has put a folder of libraries ahead of a folder that this process uses too, the folder gets the same
    precedence here. Otherwise a worker could silently use a different version of a library. The rest is appended.
    """
    present = {os.path.realpath(entry): entry for entry in program_path() if is_installed(Path(entry))}
    for position, folder in enumerate(folders):
        overridden = [present[later] for later in folders[position + 1 :] if later in present]
        if overridden and folder not in present and is_installed(Path(folder)):
            sys.path.insert(sys.path.index(overridden[0]), folder)
        add_folder(Path(folder))


def program_path() -> list[str]:
    """Return `sys.path` without the entries of `add_folder`. A folder that the program has added too stays."""
    backwards = sys.path[::-1]
    for folder in set(added_folders).intersection(backwards):
        backwards.remove(folder)
    return backwards[::-1]


def search_order(*folders: str | Path) -> list[str]:
    """Return where the code in `folders` expects its modules: installed, in these folders, or beside the program."""
    last = _program_folders()
    first = [folder for folder in program_path() if os.path.realpath(folder) not in last]
    return [*first, *map(str, folders), *last]


def find_beside(name: str, folder: Path) -> ModuleSpec | None:
    """Return the spec that a top-level import resolves to for code in `folder`. Nothing is imported."""
    if name in sys.modules or name in sys.builtin_module_names:
        return importlib.util.find_spec(name)
    return PathFinder.find_spec(name, search_order(folder)) or importlib.util.find_spec(name)


def find_for_program(name: str) -> ModuleSpec | None:
    """Return the top-level module that Python would find without the added folders, ignoring `sys.modules`."""
    if spec := PathFinder.find_spec(name, program_path()):
        return spec
    # Try the remaining finders too, because an editable install may have its own.
    for finder in sys.meta_path[sys.meta_path.index(PathFinder) + 1 :]:
        if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, None)):
            return spec
    return None


def files_named(name: str, folders: Iterable[str]) -> set[Path]:
    """Return the user's files in these folders that could be imported under a name."""
    specs = [PathFinder.find_spec(name, [folder]) for folder in folders]
    files = {Path(spec.origin) for spec in specs if spec and spec.origin}
    return {file for file in files if not is_installed(file)}


def _program_folders() -> list[str]:
    """Return the folder of the running script or notebook, and those that it has put at the front of `sys.path`."""
    pythonpath = {os.path.realpath(folder) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder}
    front = list(takewhile(lambda folder: not is_installed(Path(folder)), sys.path))
    if "" in sys.path:
        front.append("")
    return [folder for folder in map(os.path.realpath, front) if folder not in pythonpath and os.path.isdir(folder)]


def digest_of(source: bytes) -> str:
    """Return the SHA-256 of Python code with LF for CRLF. Python reads both alike, even inside a string."""
    return hashlib.sha256(source.replace(b"\r\n", b"\n")).hexdigest()


class AsWritten(SourceFileLoader):
    """Ignores cached bytecode, which misses an edit of the same length within the same second."""

    def get_code(self, fullname: str) -> CodeType:
        """Compile the file."""
        path = self.get_filename(fullname)
        return self.source_to_code(self.get_data(path), path)

    def exec_module(self, module: ModuleType) -> None:
        """Record the version of the file, and run it."""
        setattr(module.__spec__, DIGEST_ATTRIBUTE, digest_of(self.get_data(self.path)))
        super().exec_module(module)


class _ClashGuard:
    """Keeps the order of `sys.path` from silently choosing among the user's modules of the same name."""

    @staticmethod
    def find_spec(name: str, package: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
        if name in claimed and claimed[name].is_file():
            return _spec_of(name, claimed[name])
        if package is None:
            folders = added_folders
        else:
            folders = [folder for folder in package if folder.startswith(tuple(added_folders))]
        files = files_named(name, folders)
        if not files:
            return None
        listed = " and ".join(sorted(map(str, files)))
        if package is None and (spec := find_for_program(name)):
            if spec.origin is None:
                # Let an installed namespace package such as `google` win. By default, any file would shadow it.
                if any(is_installed(Path(folder)) for folder in spec.submodule_search_locations or ()):
                    return spec
            else:
                if not is_installed(Path(spec.origin)) and not all(file.samefile(spec.origin) for file in files):
                    warn_once(log, f"`import {name}` gives {spec.origin}, and not {listed}")
                return spec
        if name in sys.stdlib_module_names:
            # Never supply a missing standard module: libraries detect the platform by trying to import, say, `winreg`.
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        if len(files) > 1:
            raise ImportError(f"{listed} are both named {name!r}: rename one of them", name=name)
        return _spec_of(name, files.pop())


def _spec_of(name: str, file: Path) -> ModuleSpec | None:
    loader = AsWritten(name, str(file)) if file.suffix == ".py" else None
    return importlib.util.spec_from_file_location(name, file, loader=loader)


def is_installed(path: Path) -> bool:
    """Return whether a file belongs to Python or an installed package."""
    path = path.resolve()
    parts = casefolded_parts(path)
    # Also match by folder name, since packages can be outside the environment (`venv --system-site-packages`).
    if not PACKAGE_FOLDERS.isdisjoint(parts) or any(parts[: len(folder)] == folder for folder in _INSTALLED_FOLDERS):
        return True
    return any(path.parts[len(folder.parts) :] in _installed_in(folder) for folder in path.parents)


@lru_cache(maxsize=1024)
def _installed_in(folder: Path) -> frozenset[tuple[str, ...]]:
    """Return the relative paths, in parts, of the files and folders that `pip install --target` has put in a folder.

    Only the installer's lists count, because the folder may have the user's own code too.
    """
    paths: set[tuple[str, ...]] = set()
    with suppress(OSError):
        for record in filter(Path.is_file, folder.glob("*.dist-info/RECORD")):
            with suppress(OSError, ValueError, csv.Error), record.open(encoding="utf-8", newline="") as lines:
                for row in filter(None, csv.reader(lines)):
                    parts = tuple(row[0].split("/"))
                    paths.update(parts[: length + 1] for length in range(len(parts)))
    return frozenset(paths)
