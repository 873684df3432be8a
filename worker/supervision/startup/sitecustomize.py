"""Notes the folder in which a script has started, and the versions of the modules and other files that it reads.

A script may read its settings, or change its folder, before it imports this package. So this module
runs first, and `paramserver.torch` reads its values. It uses only the standard library.
"""

from __future__ import annotations

import codecs
import hashlib
import os
import sys
import time
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from typing import Any

#: A script that reads more files with the same extension, or larger ones, is reading data, such as images or a corpus.
_MAX_FILES_PER_EXTENSION = 200
_MAX_FILES = 2000
_MAX_BYTES = 10**7

_STANDARD_LIBRARY = os.path.dirname(hashlib.__file__) + os.sep
_IGNORED_FOLDERS = {"site-packages", "dist-packages", "__pycache__", ".git"}

STARTED_AT = time.time()
STARTED_IN = os.getcwd()

#: A container may start in the root folder, but that does not make /proc and /etc part of the project.
_PROJECT_FOLDERS = tuple(
    each + os.sep for each in (STARTED_IN, os.path.dirname(os.path.abspath(sys.argv[0]))) if os.path.basename(each)
)

#: The files that the command line may name, as in `--config FILE` and `--config=FILE`.
_ARGUMENTS = {os.path.abspath(name): name for name in (each.rpartition("=")[2] for each in sys.argv[1:])}

#: This package reads its key and the server's address from files that change with every start.
_OWN_FILES = {
    os.path.abspath(value.lstrip("@")) for name, value in os.environ.items() if name.startswith("PARAMSERVER_")
}

#: The SHA-256 of each module and other file when it was first read; empty if this process has written it. The user may
#: edit a file while the script loads its data, and then the version at `join` is not the one that runs.
opened: dict[str, str] = {}
#: The files in `opened` that may be the run's own results: those that are not text, were opened with "r+", or were
#: created by this process. Each counts as written if it was modified after the time that is given here.
rewritable: dict[str, float] = {}
#: The files in `opened` that the script has chosen by a relative path or an argument, each with that name.
named: dict[str, str] = {}

#: The files that this process has created and not yet read, such as a configuration with default values.
_created: set[str] = set()
_counts: dict[tuple[str, str], int] = {}


def version_of(name: str | os.PathLike[str]) -> str:
    """Return the SHA-256 of a text file, the same on Windows; raises `OSError`."""
    with open(name, "rb") as file:
        return hashlib.sha256(file.read().replace(b"\r\n", b"\n")).hexdigest()


def _note_event(event: str, details: tuple[Any, ...]) -> None:
    # An error here would reach the script as an error of its own call.
    if event == "exec":
        name = getattr(details[0], "co_filename", "")
        if name.endswith(".py"):
            with suppress(OSError, ValueError):
                _note_file(name, "imported")
    elif event == "open":
        with suppress(OSError, TypeError, ValueError):
            _note_file(os.fsdecode(details[0]), _use_of(details[2]))
    elif event == "os.rename":
        with suppress(OSError, TypeError, ValueError):
            _note_file(os.fsdecode(details[1]), "written")


def _use_of(flags: int) -> str:
    if flags & (os.O_WRONLY | os.O_TRUNC | os.O_CREAT):
        return "written"
    return "updated" if flags & os.O_RDWR else "read"


def _note_file(name: str, use: str) -> None:
    file = os.path.abspath(name)
    if file in opened:
        if use == "written":
            opened[file] = ""
        elif file in _created and os.path.getsize(file) <= _MAX_BYTES:
            _created.remove(file)
            rewritable[file] = os.path.getmtime(file)
            opened[file] = version_of(file)
        return
    is_named = file in _ARGUMENTS or not os.path.isabs(name)
    if not (is_named or name.startswith(_PROJECT_FOLDERS) or file.startswith(_PROJECT_FOLDERS)):
        return
    if file in _OWN_FILES or file.startswith(_STANDARD_LIBRARY) or _IGNORED_FOLDERS.intersection(file.split(os.sep)):
        return
    if use != "written" and not (os.path.isfile(file) and os.path.getsize(file) <= _MAX_BYTES):
        return
    if use != "imported" and not file.endswith(".py") and not _count(use, os.path.splitext(file)[1]):
        return
    # This comes first, because reading the file below calls this function again.
    opened[file] = ""
    if is_named or not file.startswith(_PROJECT_FOLDERS):
        named[file] = _ARGUMENTS.get(file) or os.path.relpath(file, STARTED_IN).replace(os.sep, "/")
    if use != "written":
        opened[file] = version_of(file)
        if use == "updated" or not _is_text(file):
            rewritable[file] = STARTED_AT
    elif not os.path.exists(file):
        _created.add(file)


def _count(use: str, extension: str) -> bool:
    """Count a file, unless there are too many already."""
    if _counts.get((use, extension), 0) == _MAX_FILES_PER_EXTENSION or _counts.get((use, "all"), 0) == _MAX_FILES:
        return False
    for key in ((use, extension), (use, "all")):
        _counts[key] = _counts.get(key, 0) + 1
    return True


def _is_text(name: str) -> bool:
    with open(name, "rb") as file:
        start = file.read(8000)
    return b"\0" not in start or start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))


if __name__ == "sitecustomize":
    sys.addaudithook(_note_event)
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    # The system or the user may have a module of the same name, which this one hides.
    if (_hidden := PathFinder.find_spec(__name__)) and _hidden.loader:
        _hidden.loader.exec_module(module_from_spec(_hidden))
