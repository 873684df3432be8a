"""How workers on other machines get the user's code: as a class from their copy of its file."""

from __future__ import annotations

import inspect
import logging
from pathlib import Path
from typing import Any

from paramserver.models.loading.object_names import name_in_project, options_that_create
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
    if not (name := name_in_project(factory, base)):
        raise ModelError(
            f"the workers of a server cannot load {getattr(factory, '__qualname__', 'this model')}, because it is not "
            f"defined at the top level of a file in {base}: {NAME_A_CLASS}"
        )
    file, _, attribute = name.rpartition(":")
    if not _matches_source_file(factory, base / file):
        log.warning(
            "%s was edited after this process imported %s: the workers use the version in the file", file, attribute
        )
    options = {} if factory is model else options_that_create(model)
    if options is None:
        raise ModelError(
            f"the workers of a server create their own {attribute}, and this one cannot be created from its "
            f"attributes: give the class and its options instead, as in train({attribute}, …, options={{…}})"
        )
    return name, options


def _matches_source_file(factory: Any, file: Path) -> bool:
    """Return whether a function, or every method of a class, still matches its source file."""
    module = compile(file.read_bytes(), str(file), "exec", dont_inherit=True)
    written = {code.co_qualname: code for code in reversed([*codes_in(module)])}
    functions = [*vars(factory).values()] if inspect.isclass(factory) else [factory]
    codes = [each.__code__ for each in functions if inspect.isfunction(each)]
    # Skip functions that are not from this file, such as the generated methods of a dataclass.
    return all(written.get(code.co_qualname) == code for code in codes if Path(code.co_filename).resolve() == file)
