"""Notes the folder in which a script has started, and the versions of the modules and settings that it reads.

A script may read its settings, or change its folder, before it imports this package. So this module
runs first, and `paramserver.torch` reads its values. It uses only the standard library.
"""

from __future__ import annotations

import hashlib
import os
import sys
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from typing import Any

_CONFIG_SUFFIXES = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".conf", ".gin", ".txt", ".xml", ".properties")

#: A script that reads more or larger configuration files is reading data, such as labels or a corpus.
_MAX_FILES = 200
_MAX_BYTES = 10**7

_STANDARD_LIBRARY = os.path.dirname(hashlib.__file__) + os.sep

STARTED_IN = os.getcwd()

#: The SHA-256 of each module and configuration file when it was first read; empty if this process has written it. The
#: user may edit a file while the script loads its data, and then the version at `join` is not the one that runs.
opened: dict[str, str] = {}
_counts = {"imported": 0, "read": 0, "written": 0}

#: The last files of any kind that were read (False) or emptied (True).
recent: dict[str, bool] = {}


def version_of(name: str | os.PathLike[str]) -> str:
    """Return the SHA-256 of a text file, the same on Windows; raises `OSError`."""
    with open(name, "rb") as file:
        return hashlib.sha256(file.read().replace(b"\r\n", b"\n")).hexdigest()


def _note_event(event: str, details: tuple[Any, ...]) -> None:
    if event == "exec":
        name = getattr(details[0], "co_filename", "")
        if name.endswith(".py"):
            _note_file(os.path.abspath(name), "imported")
    elif event in ("open", "os.rename"):
        path = details[0] if event == "open" else details[1]
        if not isinstance(path, str | os.PathLike):
            return
        is_written = event != "open" or details[2] & (os.O_WRONLY | os.O_RDWR)
        if str(path).endswith(_CONFIG_SUFFIXES):
            _note_file(os.path.abspath(path), "written" if is_written else "read")
        if event == "open" and (not is_written or details[2] & os.O_TRUNC):
            _note_recent(str(path), bool(is_written))


def _is_library_file(name: str) -> bool:
    return "site-packages" in name or "dist-packages" in name or name.startswith(_STANDARD_LIBRARY)


def _note_recent(name: str, is_emptied: bool) -> None:
    if _is_library_file(name) or name.endswith((".py", ".pyc")):
        return
    # This package reads files that may change, such as the server's address.
    frame: Any = sys._getframe()
    while frame is not None and not frame.f_globals.get("__name__", "").startswith("paramserver."):
        frame = frame.f_back
    if frame is None and os.path.isfile(name):
        recent[os.path.abspath(name)] = is_emptied
        for oldest in [*recent][:-_MAX_FILES]:
            recent.pop(oldest, None)


def _note_file(name: str, use: str) -> None:
    if _is_library_file(name):
        return
    is_new = name not in opened and (use == "imported" or _counts[use] < _MAX_FILES)
    if is_new and (use == "written" or os.path.isfile(name)):
        _counts[use] += 1
    if use == "written" and (is_new or name in opened):
        opened[name] = ""
    elif is_new and os.path.isfile(name) and os.path.getsize(name) <= _MAX_BYTES:
        # This comes first, because `version_of` opens the file too.
        opened[name] = ""
        with suppress(OSError):
            opened[name] = version_of(name)


if __name__ == "sitecustomize":
    sys.addaudithook(_note_event)
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    # The system or the user may have a module of the same name, which this one hides.
    if (_hidden := PathFinder.find_spec(__name__)) and _hidden.loader:
        _hidden.loader.exec_module(module_from_spec(_hidden))
