"""`train` shows its settings to editors and in its help."""

from __future__ import annotations

import inspect
import re
from typing import get_type_hints

import paramserver as ps
from paramserver.training.settings.keywords import Settings

HINTS = get_type_hints(Settings)


def test_no_setting_has_the_name_of_an_argument() -> None:
    assert not HINTS.keys() & inspect.signature(ps.train).parameters.keys()


def test_help_lists_every_setting_and_readable_defaults() -> None:
    described = inspect.getdoc(ps.train)
    assert described is not None
    assert HINTS.keys() <= {*re.findall(r"\w+", described[described.index("The settings of `train`") :])}
    assert "lambda" not in str(inspect.signature(ps.train))
