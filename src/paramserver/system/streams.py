"""Makes the output of a program work on a console or a pipe that is not UTF-8. Libraries must not call this."""

from __future__ import annotations

import codecs
import io
import sys

_ERROR_HANDLER_NAME = "paramserver"

#: What is written instead of a symbol that the encoding lacks. Any other character becomes an escape, such as `\u732b`.
_ASCII_SPELLINGS = {
    "θ": "theta",
    "ε": "epsilon",
    "δ": "delta",
    "η": "eta",
    "λ": "lambda",
    "σ": "sigma",
    "–": "-",
    "−": "-",
    "…": "...",
    "×": "x",
    "±": "+-",
    "≤": "<=",
    "≥": ">=",
    "²": "^2",
    "·": ".",
}


def tolerate_any_encoding() -> None:
    """Make stdout and stderr spell out the characters that their encoding lacks, instead of raising an error."""
    codecs.register_error(_ERROR_HANDLER_NAME, _spell_out)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
            stream.reconfigure(errors=_ERROR_HANDLER_NAME)


def print_data_as_utf8() -> None:
    """Make stdout UTF-8 if it is a file or a pipe. For data, in which no character may be replaced."""
    if isinstance(sys.stdout, io.TextIOWrapper) and not sys.stdout.isatty():
        sys.stdout.reconfigure(encoding="utf-8", errors=sys.stdout.errors)


def _spell_out(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    missing = error.object[error.start : error.end]
    return "".join(_ASCII_SPELLINGS.get(char) or ascii(char)[1:-1] for char in missing), error.end
