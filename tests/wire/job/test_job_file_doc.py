"""The copies of the schema are current, and docs/job-file.md says the truth about the optimizers."""

from __future__ import annotations

import re

import pytest

from docs.generate import COMMAND, PAGE, generated_files
from paramserver.tabular.solvers import LINEAR_RATES, NETWORK_RATES
from paramserver.wire.job.optimizer_section import DEFAULT_LEARNING_RATES, OPTIMIZER_OPTIONS

DOCUMENT = PAGE.read_text(encoding="utf-8")


@pytest.mark.ci
def test_the_generated_files_are_current() -> None:
    outdated = [path.name for path, text in generated_files().items() if path.read_text(encoding="utf-8") != text]
    assert not outdated, f"run `{COMMAND}`"


def test_every_optimizer_is_listed_with_its_options() -> None:
    rows = dict(re.findall(r"^\| `\"(\w+)\"` \| (.*?) \|$", DOCUMENT, re.MULTILINE))
    assert {name: re.findall(r"`(\w+)`", options) for name, options in rows.items()} == {
        name: list(options) for name, options in OPTIMIZER_OPTIONS.items()
    }


def test_every_optimizer_is_listed_with_its_learning_rates() -> None:
    table = DOCUMENT.partition("| optimizer | linear")[2].partition("\n\n")[0]
    found = {
        name: [float(rate) for rate in rates.split("|")]
        for names, rates in re.findall(r"^\| (`.*?`) \| ([\d. |]+) \|$", table, re.MULTILINE)
        for name in re.findall(r"`(\w+)`", names)
    }
    assert found == {
        name: [LINEAR_RATES[name], NETWORK_RATES[name], DEFAULT_LEARNING_RATES[name]] for name in DEFAULT_LEARNING_RATES
    }
