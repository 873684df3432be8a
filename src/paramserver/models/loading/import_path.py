"""Lets the user's code import its neighbours without a change of `sys.path`.

Each loaded module and each unpickled function carries its own `ImportPath`. A finder looks through the call stack for
the innermost one. So an import inside a method finds its module whenever the method runs, and the imports of the
calling program stay as they were.
"""

from __future__ import annotations

import hashlib
import inspect
import os
import sys
import sysconfig
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from itertools import takewhile
from pathlib import Path
from types import CodeType
from typing import Any, NamedTuple, TypeVar

from paramserver.models.loading.path_rules import PACKAGE_FOLDERS, folded

T = TypeVar("T")

#: The name of the path among the globals of a function, and among the attributes of a module's spec.
ATTRIBUTE = "__paramserver_path__"

#: The attribute of a module's spec with the `digest_of` its file when it was imported.
DIGEST = "__paramserver_digest__"

_PACKAGE = Path(sys.modules["paramserver"].__path__[0]).resolve()

#: In an editable install, three subpackages are top-level folders of the clone.
_IN_CLONE = ("server", "worker", "client") if _PACKAGE.parent.name == "src" else ()

#: Folders of installed code: the standard library, third-party packages and paramserver itself.
_INSTALLED = frozenset(
    folded(path.resolve())
    for path in (
        *(Path(sysconfig.get_path(name)) for name in ("stdlib", "platstdlib", "purelib", "platlib")),
        _PACKAGE,
        *(_PACKAGE.parents[1] / name for name in _IN_CLONE),
    )
)


class ImportPath(NamedTuple):
    """The folders that are searched before and after those of `sys.path`."""

    before: tuple[str, ...] = ()
    after: tuple[str, ...] = ()

    def folders(self) -> list[str]:
        """Return all folders in the order of the search. Those of the calling program come even later than `after`."""
        last = _program_folders() if self.after else []
        others = [folder for folder in sys.path if not last or os.path.realpath(folder) not in last]
        return [*self.before, *others, *self.after, *last]

    def find(self, name: str) -> ModuleSpec | None:
        """Search the folders for a top-level module, whatever is in `sys.modules`."""
        return PathFinder.find_spec(name, self.folders())


def _program_folders() -> list[str]:
    """Return the folder of the running script or notebook, and those that it has put at the front of `sys.path`."""
    given = {os.path.realpath(folder) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder}
    front = [*takewhile(lambda folder: not is_installed(Path(folder)), sys.path), *([""] if "" in sys.path else [])]
    return [folder for folder in map(os.path.realpath, front) if folder not in given and os.path.isdir(folder)]


def beside(folder: Path) -> ImportPath:
    """Return the path for files in a folder. They never hide an installed module, or one on `PYTHONPATH`."""
    return ImportPath(after=(str(folder),))


def call_with(path: ImportPath, function: Callable[..., T], *arguments: Any) -> T:  # noqa: ARG001 (`_Finder` reads it)
    """Call a function whose imports use `path`. The user's modules that it imports keep using this path."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)
    return function(*arguments)


def path_of(namespace: Mapping[str, Any]) -> ImportPath | None:
    """Return the path of the code with these globals; None if it uses only `sys.path`."""
    path: ImportPath | None = namespace.get(ATTRIBUTE) or getattr(namespace.get("__spec__"), ATTRIBUTE, None)
    return path


def _path_of_caller() -> ImportPath | None:
    """Return the path of the innermost code in the call stack that has one."""
    frame = inspect.currentframe()
    while frame is not None:
        path = frame.f_locals["path"] if frame.f_code is call_with.__code__ else path_of(frame.f_globals)
        if path is not None:
            return path
        frame = frame.f_back
    return None


def digest_of(source: bytes) -> str:
    """Return the SHA-256 of Python code with LF for CRLF. Python reads both alike, even inside a string."""
    return hashlib.sha256(source.replace(b"\r\n", b"\n")).hexdigest()


class AsWritten(SourceFileLoader):
    """Ignores cached bytecode, which misses an edit of the same length within the same second."""

    def get_code(self, fullname: str) -> CodeType:
        """Compile the file."""
        path = self.get_filename(fullname)
        return self.source_to_code(self.get_data(path), path)


class _Finder:
    """Finds modules for code that has an `ImportPath`, and leaves all other imports to Python."""

    @staticmethod
    def find_spec(name: str, package: Sequence[str] | None = None, _target: object = None) -> ModuleSpec | None:
        if (path := _path_of_caller()) is None:
            return None
        spec = path.find(name) if package is None else PathFinder.find_spec(name, package)
        if spec is None:
            return None
        places = [spec.origin] if spec.origin else [*(spec.submodule_search_locations or ())]
        if not all(is_installed(Path(place)) for place in places):
            setattr(spec, ATTRIBUTE, path)
            if spec.origin is None:
                # Python would search `sys.path` again for the folders of a namespace package.
                spec.submodule_search_locations = places
            elif spec.origin.endswith(".py"):
                spec.loader = AsWritten(name, spec.origin)
                setattr(spec, DIGEST, digest_of(Path(spec.origin).read_bytes()))
        return spec


def is_installed(path: Path) -> bool:
    """Return whether a file belongs to Python or an installed package."""
    parts = folded(path.resolve())
    # The packages of an environment can lie outside of it, as with `venv --system-site-packages`.
    return not PACKAGE_FOLDERS.isdisjoint(parts) or any(parts[: len(folder)] == folder for folder in _INSTALLED)
