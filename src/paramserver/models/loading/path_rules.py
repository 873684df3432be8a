"""The access rules that depend only on how a path is written, for the paths of every system.

This module never touches a file system.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable
from pathlib import PurePath, PureWindowsPath
from typing import TypeVar

P = TypeVar("P", bound=PurePath)

#: Names of package folders, in this or any other Python installation.
PACKAGE_FOLDERS = frozenset({"site-packages", "dist-packages"})

#: Folders that belong to another Python or to a package manager, or that are hidden, such as .venv.
#: Names starting with two dots do not count as hidden, because Kubernetes mounts the owner's files through ..data.
_FOREIGN_FOLDER = re.compile(r"/(lib(64)?/(python|pypy)\d[^/]*|node_modules|\.[^./][^/]*)/")

#: Windows opens a device for these names, in every folder and with every suffix.
_DEVICE_NAME = re.compile(r"(con|prn|aux|nul|conin\$|conout\$|(com|lpt)[1-9¹²³]) *([.:].*)?", re.IGNORECASE | re.DOTALL)
#: A Windows 8.3 short name, such as SITE-P~1 for site-packages.
_SHORT_NAME = re.compile(r"[^.]{0,6}~\d+(\.[^.]{1,3})?")


def path_in_job(base: P, name: str) -> P:
    """Return the path of a name in a job. Windows would take `m:load`, a function, for a file on the drive M."""
    path = type(base)(name)
    return base / (f"./{name}" if path.drive and not path.root else name)


def casefolded_parts(path: PurePath) -> tuple[str, ...]:
    """Return the parts of a path as Windows and macOS compare them: without case and without invisible characters."""
    text = path.as_posix()
    if not text.isascii():
        text = "".join(char for char in unicodedata.normalize("NFD", text) if unicodedata.category(char) != "Cf")
    return tuple(text.casefold().rstrip("/").split("/"))


def path_hazard(path: PurePath, folders: Iterable[PurePath]) -> str:
    """Return why an absolute path must not even be looked up; empty if it may be.

    If Windows looks up a path on another machine, it sends that machine a hash of the user's password.

    Args:
        path: what a job names, before links are followed.
        folders: the allowed folders.
    """
    if not isinstance(path, PureWindowsPath):
        return ""
    if path.drive.startswith("\\\\") and all(path.drive.lower() != folder.drive.lower() for folder in folders):
        return "it is on another machine or a device"
    for number, part in enumerate(path.parts[1:], 2):
        # The last part may be `data.py:load`. Readers look for a file of this name before they load the function.
        file, _, function = part.rpartition(":")
        name = file if file and function.isidentifier() and number == len(path.parts) else part
        if part == "??" or _DEVICE_NAME.fullmatch(name):
            return f"{part!r} is a device on Windows"
        if ":" in name:
            return f"{part!r} names a stream on Windows"
        if name != ".." and name.endswith((".", " ")):
            return f"Windows ignores the dot or space at the end of {part!r}"
    return ""


def is_user_code(path: PurePath, base: PurePath) -> bool:
    """Return whether a path is below the base, but in no hidden folder and no folder of installed packages there.

    Both paths are absolute, with their links followed. Case is ignored on every system, because Linux too can mount a
    file system that ignores it.
    """
    if not path.is_relative_to(base) or path_hazard(path, [base]):
        return False
    inside = path.relative_to(base)
    if isinstance(path, PureWindowsPath) and any(":" in part or _SHORT_NAME.fullmatch(part) for part in inside.parts):
        return False
    return PACKAGE_FOLDERS.isdisjoint(casefolded_parts(path)) and not _FOREIGN_FOLDER.search(
        f"/{'/'.join(casefolded_parts(inside))}/"
    )
