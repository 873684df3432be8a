"""Notes the folder in which a script has started, and which files of settings it reads.

A script may read its settings, or change its folder, before it imports this package. So this module
runs first, and `paramserver.torch` takes its values. It uses only the standard library.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

_SETTINGS = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".conf", ".gin", ".txt", ".xml", ".properties")

#: A script that opens more such files of its project is reading data, such as one label for each image.
_MOST_FILES = 200

STARTED_IN = os.getcwd()

#: The files of settings that this process has opened, and whether it has only read them.
opened: dict[str, bool] = {}


def _note_file(event: str, details: tuple[object, ...]) -> None:
    if event == "open" and isinstance(details[0], str | os.PathLike) and (name := str(details[0])).endswith(_SETTINGS):
        name, flags = os.path.abspath(name), details[2] if isinstance(details[2], int) else 0
        if name in opened or (len(opened) < _MOST_FILES and "site-packages" not in name):
            opened[name] = opened.get(name, True) and not flags & (os.O_WRONLY | os.O_RDWR)


if __name__ == "sitecustomize":
    sys.addaudithook(_note_file)
    sys.path[:] = [each for each in sys.path if each != os.path.dirname(__file__)]
    # The system or the user may have a module of the same name, which this one hides.
    if (_hidden := PathFinder.find_spec(__name__)) and _hidden.loader:
        _hidden.loader.exec_module(module_from_spec(_hidden))
