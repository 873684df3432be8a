"""Loads the user's code by name. A job only names code, and never contains any."""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import sys
from contextlib import suppress
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from paramserver.models.files.saved_files import PICKLE_SUFFIX
from paramserver.models.loading import session_objects
from paramserver.models.loading.access import Access
from paramserver.models.loading.error_text import describe_error
from paramserver.models.loading.import_path import AsWritten, add_folder
from paramserver.models.loading.imported_files import CodeFile, scan_imports
from paramserver.models.loading.stale_modules import check_missing, check_modules, warn_of_hidden_modules
from paramserver.models.loading.start_guard import MAIN_GUARD_ADVICE, StrayCall, loading_file
from paramserver.wire.errors import DataError, RequestError, did_you_mean
from paramserver.wire.job.schema_errors import NAME_A_CLASS, NAME_ARRAYS
from paramserver.wire.job.section import is_custom


def load_object(name: str, access: Access, error: type[RequestError]) -> Any:
    """Return the object that `module:Name` or `file.py:Name` names, or an object of the calling program.

    This is the only function that runs the code that a job names. Modules are searched among the installed ones, then
    in the base, then beside the program. Files are relative to the base, and may import modules of their own folder.
    An edited file is loaded as a new module. Edited modules are refused, see `stale_modules`.

    Raises:
        RequestError: of type `error`, if `access` does not allow it, if the module, file or attribute does not exist,
            or if importing fails.
    """
    if name in access.objects:
        return access.objects[name]
    origin, _, attribute = name.rpartition(":")
    folder = access.base.resolve()
    if not (is_custom(name) and origin and attribute):
        raise error(f"{name!r} is not a name of the form module:Name or file.py:Name")
    if origin in ("__main__", session_objects.PREFIX.rstrip(":")):
        how = f"{NAME_ARRAYS}, or name a function in a file: 'data.py:load'" if error is DataError else NAME_A_CLASS
        raise error(f"{name!r} exists only in this Python session: give it to train() itself, without a name, or {how}")
    if origin.endswith(PICKLE_SUFFIX):
        if access.is_restricted:
            raise error(f"this worker may not load {name!r}, because it can contain any code: {NAME_A_CLASS}")
        return load_written(name, folder / origin, error)
    access.check_code(origin, error)
    code_folder = (folder / origin).parent if origin.endswith(".py") else folder
    sources: dict[str, CodeFile] = {}
    # Ignore unreadable files here. The actual import reports the error.
    with suppress(OSError):
        scan = scan_imports(origin, folder)
        if not scan.mentions_sys_path:
            check_missing(scan.missing, [folder, code_folder], error)
        sources = scan.sources
    check_modules({key: source for key, source in sources.items() if key != origin}, error)
    warn_of_hidden_modules(code_folder)
    if origin.endswith(".py"):
        version = "".join(source.digest for source in sources.values())
        module = _load_file(name, folder / origin, version, attribute, access, error)
    else:
        add_folder(folder)
        access.check_import(origin, error)
        module = _load_module(name, origin, attribute, access, error)
    try:
        loaded = getattr(module, attribute)
    except AttributeError:
        hint = did_you_mean(attribute, (known for known in vars(module) if not known.startswith("_")))
        raise error(
            f"{name!r}: {origin} has no {attribute!r}{hint}{_shadowing_hint(origin, attribute, folder, module)}"
        ) from None
    access.check_object(name, loaded, error)
    return loaded


def _load_file(
    name: str, path: Path, version: str, attribute: str, access: Access, error: type[RequestError]
) -> ModuleType:
    if not path.is_file():
        raise error(f"{name!r}: no such file: {path}")
    program = sys.modules["__main__"]
    if hasattr(program, attribute) and Path(getattr(program, "__file__", None) or "").resolve() == path.resolve():
        # The running script is not executed again.
        return program
    # The name must differ from every installed module, yet be the same in every process.
    module_name = f"{path.stem}_{hashlib.sha256(f'{path}{version}'.encode()).hexdigest()[:12]}"
    if module_name in sys.modules:
        return sys.modules[module_name]
    spec = importlib.util.spec_from_file_location(module_name, path, loader=AsWritten(module_name, str(path)))
    assert spec is not None
    access.check_source(name, spec, attribute, error)
    add_folder(path.parent)
    return _execute(name, str(path), spec, attribute, error)


def load_written(name: str, path: Path, error: type[RequestError]) -> Any:
    """Load an object that `session_objects.write` has written."""
    with loading_file() as refused:
        try:
            return session_objects.read(path)
        except FileNotFoundError:
            raise error(f"{name!r}: no such file: {path}") from None
        except (Exception, SystemExit) as cause:
            if refused:
                raise error(f"{name!r}: one of its modules calls {refused[0]}: {MAIN_GUARD_ADVICE}") from None
            reason = describe_error(cause) if isinstance(cause, Exception) else "one of its modules ends the process"
            raise error(f"{name!r} cannot be loaded: {reason}") from cause


def _load_module(name: str, module: str, attribute: str, access: Access, error: type[RequestError]) -> ModuleType:
    missing = module
    try:
        if module in sys.modules:
            return sys.modules[module]
        spec = importlib.util.find_spec(module)
    except ModuleNotFoundError as cause:
        spec = None
        missing = cause.name or module
    except Exception as cause:
        raise error(f"{name!r}: importing {module} failed: {describe_error(cause)}") from cause
    if spec is None:
        raise error(f"{name!r}: no module {missing!r} on this {access.process}'s path")
    access.check_source(name, spec, attribute, error)
    return _execute(name, module, spec, attribute, error)


def _execute(name: str, origin: str, spec: ModuleSpec, attribute: str, error: type[RequestError]) -> ModuleType:
    """Execute a module. It may end early, if it has defined `attribute` by then."""
    assert spec.loader is not None
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    with loading_file() as refused:
        try:
            spec.loader.exec_module(module)
        except (Exception, SystemExit) as cause:
            is_stopped = refused or isinstance(cause, SystemExit | StrayCall)
            if is_stopped and hasattr(module, attribute):
                return module
            del sys.modules[spec.name]
            if isinstance(cause, StrayCall):
                raise error(f"{name!r}: {cause}") from None
            if is_stopped:
                action = f"calls {refused[0]}" if refused else "ends the process"
                raise error(
                    f"{name!r}: {origin} {action} before it defines {attribute!r}: {MAIN_GUARD_ADVICE}"
                ) from None
            raise error(f"{name!r}: importing {origin} failed: {describe_error(cause)}") from cause
    return module


def _shadowing_hint(origin: str, attribute: str, folder: Path, module: ModuleType) -> str:
    """Return a hint if an installed module hides a file of the same name in `folder`."""
    path = Path(*origin.split(".")).with_suffix(".py")
    location = getattr(module, "__file__", None) or "a built-in module"
    if origin.endswith(".py") or not (folder / path).is_file() or Path(location).resolve() == (folder / path).resolve():
        return ""
    return f"; this module is {location}, which hides {folder / path}: use '{path.as_posix()}:{attribute}'"
