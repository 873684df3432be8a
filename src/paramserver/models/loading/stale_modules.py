"""Refuses code for which this process has imported an older version, or another project's module of the same name.

Python imports a module once, and nothing here loads it again. Workers start new processes for each job, so this
concerns programs that train several times, such as notebooks.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from contextlib import suppress
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType

from paramserver.models.loading.import_path import DIGEST
from paramserver.models.loading.imported_files import CodeFile
from paramserver.system.processes import started_at
from paramserver.wire.errors import RequestError

log = logging.getLogger(__name__)

_RESTART = "restart Python (in a notebook, the kernel)"

#: The file of each module that loaded code imports. A method may import it much later.
claimed: dict[str, Path] = {}


def check_modules(sources: Mapping[str, CodeFile], error: type[RequestError]) -> None:
    """Raise `error` unless importing each of the modules in `sources` gives the content of its file."""
    wanted = {key.removesuffix(".py").removesuffix("/__init__").replace("/", "."): sources[key] for key in sources}
    for name, source in wanted.items():
        module, file = sys.modules.get(name), source.file.resolve()
        other = Path(getattr(module, "__file__", None) or claimed.get(name, file)).resolve()
        if other != file:
            raise error(
                f"{file} cannot be imported, because this program already uses {other} as {name!r}: rename one of "
                f"them, or {_RESTART} and use only one"
            )
        if module is not None and _is_edited(module, source):
            raise error(f"{file} was edited after this program had imported it: {_RESTART}")
        if module is None and name not in claimed and (own := _found_by_program(name)) not in (None, file):
            log.warning("once the job has imported %s, `import %s` gives that file, and not %s", file, name, own)
    claimed.update({name: source.file for name, source in wanted.items()})


def _found_by_program(name: str) -> Path | None:
    spec = None if "." in name else PathFinder.find_spec(name)
    return Path(spec.origin).resolve() if spec and spec.origin else None


def _is_edited(module: ModuleType, source: CodeFile) -> bool:
    if (spec := module.__spec__) is None:
        return False
    if not hasattr(spec, DIGEST):
        # The program has imported the module itself, at some time since it started.
        if (changed := source.file.stat().st_mtime) >= started_at():
            with suppress(OSError):
                # An import after the edit would have replaced the bytecode.
                if spec.cached and Path(spec.cached).stat().st_mtime < changed:
                    return True
            log.warning("%s was edited while this program ran; if that was after its import, %s", spec.origin, _RESTART)
        setattr(spec, DIGEST, source.digest)
    return bool(getattr(spec, DIGEST) != source.digest)
