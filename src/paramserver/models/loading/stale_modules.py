"""Refuses code for which this process has imported an older version, or another project's module of the same name.

Python imports a module once, and nothing here loads it again. Workers start new processes for each job, so this
concerns programs that train several times, such as notebooks.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType

from paramserver.models.loading.import_path import (
    DIGEST_ATTRIBUTE,
    AsWritten,
    added_folders,
    claimed,
    files_named,
    find_for_program,
    is_installed,
)
from paramserver.models.loading.imported_files import CodeFile
from paramserver.system.processes import started_at
from paramserver.wire.errors import RequestError
from paramserver.wire.logs import warn_once

log = logging.getLogger(__name__)

_RESTART_ADVICE = "restart Python (in a notebook, the kernel)"


def check_modules(sources: Mapping[str, CodeFile], error: type[RequestError]) -> None:
    """Raise `error` unless importing each of the modules in `sources` gives the content of its file."""
    wanted = {_module_name(key): source for key, source in sources.items()}
    for name, source in wanted.items():
        module = sys.modules.get(name)
        file = source.file.resolve()
        other = _file_in_use(name) or file
        if other != file:
            raise error(
                f"{file} cannot be imported, because this process already uses {other} as {name!r}: rename one of "
                f"them, or {_RESTART_ADVICE} and use only one"
            )
        if module is not None and _is_edited(module, source):
            raise error(f"{file} was edited after this process had imported it: {_RESTART_ADVICE}")
    for name, source in wanted.items():
        _claim(name, source.file)


def check_missing(names: Iterable[str], own_folders: Iterable[Path], error: type[RequestError]) -> None:
    """Raise `error` if another project's folder would supply a module that the project in `own_folders` lacks."""
    own_entries = {str(folder.resolve()) for folder in own_folders}
    other_folders = [folder for folder in added_folders if folder not in own_entries]
    for name in sorted(names):
        spec = PathFinder.find_spec(name, other_folders)
        if spec and not (spec.origin and is_installed(Path(spec.origin))):
            place = spec.origin or f"a folder named {name}"
            raise error(
                f"`import {name}` would give {place}, which belongs to another project: put a module of this name "
                f"beside the file that imports it, and {_RESTART_ADVICE}"
            )


def warn_of_hidden_modules(folder: Path) -> None:
    """Warn about files in a folder that another project's modules shadow, since a dynamic import may need them."""
    for name in {*claimed, *loaded_user_modules()}:
        if "." not in name:
            for file in files_named(name, [str(folder)]):
                _warn_if_hidden(name, file)


def claim_for_object(sources: Mapping[str, CodeFile]) -> None:
    """Claim the modules that an unpickled object imports. A clash is only logged: its project may have been copied."""
    for key, source in sources.items():
        name = _module_name(key)
        if _file_in_use(name) is None:
            _claim(name, source.file)
        else:
            _warn_if_hidden(name, source.file)


def loaded_user_modules() -> list[str]:
    """Return the names of the user's modules that were imported for jobs."""
    return [
        name
        for name, module in [*sys.modules.items()]
        if type(module) is ModuleType and isinstance(vars(module).get("__loader__"), AsWritten)
    ]


def _module_name(key: str) -> str:
    return key.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _file_in_use(name: str) -> Path | None:
    """Return the file of a module that is imported or claimed."""
    file = getattr(sys.modules.get(name), "__file__", None) or claimed.get(name)
    return Path(file).resolve() if file else None


def _warn_if_hidden(name: str, file: Path) -> None:
    other = _file_in_use(name)
    if other is not None and other != file.resolve():
        warn_once(log, f"`import {name}` gives {other}, and not {file}")


def _claim(name: str, file: Path) -> None:
    if "." not in name and _file_in_use(name) is None:
        spec = find_for_program(name)
        if spec and spec.origin and (hidden := Path(spec.origin).resolve()) != file.resolve():
            log.warning("once the job has imported %s, `import %s` gives that file, and not %s", file, name, hidden)
    claimed[name] = file


def _is_edited(module: ModuleType, source: CodeFile) -> bool:
    if (spec := module.__spec__) is None:
        return False
    if not hasattr(spec, DIGEST_ATTRIBUTE):
        # The program has imported the module itself, at some time since it started.
        if (changed := source.file.stat().st_mtime) >= started_at():
            with suppress(OSError):
                # Bytecode older than the file proves that the edit came after the import, which would have refreshed
                # it.
                if spec.cached and Path(spec.cached).stat().st_mtime < changed:
                    return True
            log.warning(
                "%s was edited while this process ran; if that was after its import, %s", spec.origin, _RESTART_ADVICE
            )
        setattr(spec, DIGEST_ATTRIBUTE, source.digest)
    return bool(getattr(spec, DIGEST_ATTRIBUTE) != source.digest)
