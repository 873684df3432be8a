"""Drives training: submits jobs, starts local processes, reports progress and evaluates the result."""

import warnings
from typing import TYPE_CHECKING, Any

import paramserver

# A type checker that saw this function would accept any name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        """Return a public name of `paramserver` with a warning, for programs that still import it from here."""
        if name.startswith("_") or name not in paramserver.__all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        message = f"importing {name} from paramserver.client is deprecated: import it from paramserver"
        warnings.warn(message, FutureWarning, stacklevel=2)
        return getattr(paramserver, name)
