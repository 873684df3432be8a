"""How workers on other machines get the user's code: as a class from their copy of its file."""

from __future__ import annotations

import inspect
import logging
import sys
from pathlib import Path
from typing import Any

from paramserver.training.settings.digests import codes_in
from paramserver.wire.errors import ModelError
from paramserver.wire.job.schema_errors import NAME_A_CLASS

log = logging.getLogger(__name__)


def name_for_remote_workers(model: Any, base: Path) -> tuple[str, dict[str, Any]]:
    """Return `file.py:Name` relative to `base`, and the options that create the same model.

    Raises:
        ModelError: if the class is not at the top level of a file below `base`, or an object was not created from
            options alone.
    """
    factory = model if inspect.isclass(model) or inspect.isroutine(model) else type(model)
    name = getattr(factory, "__qualname__", "")
    try:
        file = Path(inspect.getfile(factory)).resolve()
    except (TypeError, OSError):
        file = Path()
    is_found = getattr(sys.modules.get(factory.__module__), name, None) is factory
    if not is_found or not file.is_file() or not file.is_relative_to(base):
        raise ModelError(
            f"the workers of a server cannot load {name or 'this model'}, because it is not defined at the top level "
            f"of a file in {base}: {NAME_A_CLASS}"
        )
    if not _matches_source_file(factory, file):
        log.warning(
            "%s was edited after this program imported %s: the workers use the version in the file", file.name, name
        )
    return f"{file.relative_to(base).as_posix()}:{name}", {} if factory is model else _options(model)


def _matches_source_file(factory: Any, file: Path) -> bool:
    """Return whether a function, or every method of a class, still matches its source file."""
    module = compile(file.read_bytes(), str(file), "exec", dont_inherit=True)
    written = {code.co_qualname: code for code in reversed([*codes_in(module)])}
    functions = [*vars(factory).values()] if inspect.isclass(factory) else [factory]
    codes = [each.__code__ for each in functions if inspect.isfunction(each)]
    # Skip functions that are not from this file, such as the generated methods of a dataclass.
    return all(written.get(code.co_qualname) == code for code in codes if Path(code.co_filename).resolve() == file)


def _options(model: Any) -> dict[str, Any]:
    """Return the options that create an equal object. They are read from the attributes of the model."""
    import cloudpickle

    kind = type(model)
    state = vars(model)
    options = {name: state[name] for name in inspect.signature(kind).parameters if name in state}
    try:
        is_equal = cloudpickle.dumps(vars(kind(**options))) == cloudpickle.dumps(state)
    except Exception:
        is_equal = False
    if not is_equal:
        raise ModelError(
            f"the workers of a server create their own {kind.__name__}, and this one cannot be created from its "
            f"attributes: give the class and its options instead, as in train({kind.__name__}, …, options={{…}})"
        )
    return options
