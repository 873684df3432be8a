"""Loads the user's code by name. A job only names code, and never contains any.

A file may define a model and also call `train`. Loading this file for its model must not start another training, whose
workers would load the file again. So `train` and the like call `check_may_start` first. If a file is being loaded, the
check stops its execution, and the worker uses what the file has defined so far.
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from paramserver.data.user import session_objects
from paramserver.data.user.access import is_installed, restriction
from paramserver.data.user.imported_files import reached_from, sources_of
from paramserver.wire.errors import DataError, RequestError, nearest
from paramserver.wire.job_faults import NAME_A_CLASS, NAME_ARRAYS

log = logging.getLogger(__name__)

_GUARD = 'put code that starts something under `if __name__ == "__main__":`'

#: For each of the user's files that is being loaded: the thread, and the calls that were refused since then.
_loads: list[tuple[int, list[str]]] = []
#: For each of the user's files that were loaded: the digests of the file and its imports at load time.
_executed: dict[str, list[str]] = {}
#: Number of open `only_the_main_thread_starts` blocks.
_ours = 0


class _AsWritten(SourceFileLoader):
    """Compiles a file at every load. Python's cache misses an edit of the same length within the same second."""

    def get_code(self, fullname: str) -> CodeType:
        path = self.get_filename(fullname)
        return self.source_to_code(self.get_data(path), path)


class _OnlyLoaded(SystemExit):
    """Ends the execution of a file. `except Exception` does not catch it, and a thread ends silently."""


def check_may_start(call: str) -> None:
    """Stop a file that is only being loaded from starting anything; `call` names the function, such as "train()".

    Raises:
        RequestError: if a thread started by such a file makes the call after loading has ended.
    """
    is_stray = _ours and threading.current_thread() is not threading.main_thread()
    if is_stray or any(thread == threading.get_ident() for thread, _ in _loads):
        for _, refused in _loads:
            refused.append(call)
        if _loads:
            raise _OnlyLoaded(call)
        raise RequestError(f"{call} was called by a file that was loaded for its model or data: {_GUARD}")


@contextmanager
def only_the_main_thread_starts() -> Iterator[None]:
    """Refuse calls from non-main threads in this block: in a worker, such calls can only come from a loaded file."""
    global _ours
    _ours += 1
    try:
        yield
    finally:
        _ours -= 1


@contextmanager
def loading() -> Iterator[list[str]]:
    """Mark a block that loads a file, which must not start anything. Yield the list of refused calls."""
    load = threading.get_ident(), list[str]()
    _loads.append(load)
    try:
        yield load[1]
    finally:
        # Remove by identity, because another entry may be equal.
        _loads[:] = [each for each in _loads if each is not load]


def load_object(name: str, base: Path | None, error: type[RequestError]) -> Any:
    """Return the object that `module:Name` or `file.py:Name` names.

    Modules are searched on Python's path and then in `base` (default: the working directory). Files are relative to
    `base`, and may import modules of their own folder.

    Raises:
        RequestError: of type `error`, if the module, file or attribute does not exist, or importing fails.
    """
    access = restriction()
    if access is None and session_objects.is_named(name):
        return session_objects.find(name)
    origin, _, attribute = name.rpartition(":")
    folder = (base or Path.cwd()).resolve()
    if not origin or not attribute:
        raise error(f"{name!r} is not a name of the form module:Name or file.py:Name")
    if origin in ("__main__", session_objects.PREFIX.rstrip(":")):
        how = f"{NAME_ARRAYS}, or name a function in a file: 'data.py:load'" if error is DataError else NAME_A_CLASS
        raise error(f"{name!r} exists only in this Python session: give it to train() itself, without a name, or {how}")
    if origin.endswith(session_objects.SUFFIX):
        if access is not None:
            raise error(f"this worker may not load {name!r}, because it can contain any code: {NAME_A_CLASS}")
        return load_written(name, folder / origin, error)
    if origin.endswith(".py"):
        if access is not None:
            access.check_code_file(folder / origin, error)
        forget_edited(origin, folder)
        module = _load_file(name, folder / origin, attribute, error)
    else:
        _make_importable(folder)
        if access is not None:
            access.check_module(origin, error)
        forget_edited(origin, folder)
        module = _load_module(name, origin, attribute, error)
    try:
        found = getattr(module, attribute)
    except AttributeError:
        hint = nearest(attribute, (known for known in vars(module) if not known.startswith("_")))
        raise error(
            f"{name!r}: {origin} has no {attribute!r}{hint}{_hidden(origin, attribute, folder, module)}"
        ) from None
    if access is not None:
        access.check_object(name, found, error)
    return found


def line_of(error: Exception) -> str:
    """Return the line of the user's code that raised an error, such as " (model.py, line 7)", to append to a message.

    This is the innermost line outside installed libraries; empty if there is none. For a class that was sent from a
    script or notebook, it is " (method, line 7)".
    """
    frames = traceback.extract_tb(error.__traceback__)[1:]
    for frame in reversed(frames):
        if frame.filename == session_objects.SENT_CODE:
            return f" ({frame.name}, line {frame.lineno})"
        if not (frame.filename.startswith("<") or is_installed(Path(frame.filename))):
            return f" ({Path(frame.filename).name}, line {frame.lineno})"
    return ""


def explain(error: Exception) -> str:
    """Return type, text and line of an error in user code. A restricted worker only logs the text: it may hold data."""
    name, line = type(error).__name__, line_of(error)
    if restriction() is None:
        return f"{name}: {error}{line}"
    log.warning("the next message is about this error: %s: %s%s", name, error, line)
    if isinstance(error, FileNotFoundError) and error.filename is not None:
        name = f"{name}: {error.filename}"
    return f"{name}{line}, which the worker's log explains"


@cache
def _started_at() -> float:
    """Return when this process started, in seconds since 1970."""
    # Field 22 of proc(5); the name of the program may contain spaces.
    ticks = int(Path("/proc/self/stat").read_text(encoding="utf-8").rpartition(")")[2].split()[19])
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")


def forget_edited(origin: str, folder: Path) -> None:
    """Forget loaded modules of the user if they or their imports have changed. The next import reads them again."""
    try:
        sources = sources_of(origin, folder)
    except OSError:
        # The import will report it.
        return
    now: dict[str, list[str]] = {}
    for name, source in sources.items():
        reached = [sources[each] for each in reached_from(name, sources)]
        now[str(source.file)] = [each.digest for each in reached]
        if str(source.file) not in _executed:
            # The program itself may have imported the file, at any time since it started.
            is_older = all(each.file.stat().st_mtime < _started_at() for each in reached)
            _executed[str(source.file)] = now[str(source.file)] if is_older else []
    for name, module in [*sys.modules.items()]:
        file = getattr(module, "__file__", None)
        if name == "__main__" or file not in now or _executed[file] == now[file]:
            continue
        del sys.modules[name]
        # Python's cache would hide an edit of the same length within the same second.
        with suppress(OSError, NotImplementedError):
            Path(importlib.util.cache_from_source(file)).unlink()
    _executed.update(now)


def _load_file(name: str, path: Path, attribute: str, error: type[RequestError]) -> ModuleType:
    if not path.is_file():
        raise error(f"{name!r}: no such file: {path}")
    program = sys.modules["__main__"]
    if hasattr(program, attribute) and Path(getattr(program, "__file__", None) or "").resolve() == path.resolve():
        # The running script is not executed again.
        return program
    # The name must differ from every installed module, yet be the same in every process.
    module_name = f"{path.stem}_{hashlib.sha256(str(path).encode()).hexdigest()[:12]}"
    if module_name in sys.modules:
        return sys.modules[module_name]
    spec = importlib.util.spec_from_file_location(module_name, path, loader=_AsWritten(module_name, str(path)))
    assert spec is not None
    _make_importable(path.parent)
    return _execute(name, str(path), spec, attribute, error)


def load_written(name: str, path: Path, error: type[RequestError]) -> Any:
    """Load an object that `session_objects.write` has written."""
    with loading() as refused:
        try:
            return session_objects.read(path)
        except FileNotFoundError:
            raise error(f"{name!r}: no such file: {path}") from None
        except (Exception, SystemExit) as cause:
            if refused:
                raise error(f"{name!r}: one of its modules calls {refused[0]}: {_GUARD}") from None
            reason = explain(cause) if isinstance(cause, Exception) else "one of its modules ends the program"
            raise error(f"{name!r} cannot be loaded: {reason}") from cause


def _load_module(name: str, module: str, attribute: str, error: type[RequestError]) -> ModuleType:
    if module in sys.modules:
        return sys.modules[module]
    missing = module
    try:
        spec = importlib.util.find_spec(module)
    except ModuleNotFoundError as cause:
        spec, missing = None, cause.name or module
    except Exception as cause:
        raise error(f"{name!r}: importing {module} failed: {explain(cause)}") from cause
    if spec is None:
        raise error(f"{name!r}: no module {missing!r} on this worker's path")
    return _execute(name, module, spec, attribute, error)


def _execute(name: str, origin: str, spec: ModuleSpec, attribute: str, error: type[RequestError]) -> ModuleType:
    """Execute a module. It may end early, if it has defined `attribute` by then."""
    assert spec.loader is not None
    if (access := restriction()) is not None:
        access.check_source(name, spec, attribute, error)
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    with loading() as refused:
        try:
            spec.loader.exec_module(module)
        except (Exception, SystemExit) as cause:
            if (refused or isinstance(cause, SystemExit)) and hasattr(module, attribute):
                return module
            del sys.modules[spec.name]
            if refused or isinstance(cause, SystemExit):
                action = f"calls {refused[0]}" if refused else "ends the program"
                raise error(f"{name!r}: {origin} {action} before it defines {attribute!r}: {_GUARD}") from None
            raise error(f"{name!r}: importing {origin} failed: {explain(cause)}") from cause
    return module


def _hidden(origin: str, attribute: str, folder: Path, module: ModuleType) -> str:
    """Return a hint if an installed module hides a file of the same name in `folder`."""
    path = Path(*origin.split(".")).with_suffix(".py")
    found = getattr(module, "__file__", None) or "a built-in module"
    if origin.endswith(".py") or not (folder / path).is_file() or Path(found).resolve() == (folder / path).resolve():
        return ""
    return f"; this module is {found}, which hides {folder / path}: use '{path}:{attribute}'"


def _make_importable(folder: Path) -> None:
    # At the end of the path, so that a user's file never hides an installed module.
    if str(folder) not in sys.path:
        sys.path.append(str(folder))
