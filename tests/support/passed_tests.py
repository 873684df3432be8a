"""A pytest plugin that adds `--skip-passed`, so that `.ci/run` runs no test twice.

Markers cannot say which tests `make test` has run, because a test may skip itself at any point if a library is missing.
"""

from __future__ import annotations

import pytest

_CACHE_KEY = "paramserver/passed"


def pytest_addoption(parser: pytest.Parser) -> None:
    text = "skip the tests that passed in the last run that did not use this option"
    parser.addoption("--skip-passed", action="store_true", help=text)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if config.getoption("--skip-passed"):
        passed = set(config.cache.get(_CACHE_KEY, []))
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]


def pytest_terminal_summary(config: pytest.Config, terminalreporter: pytest.TerminalReporter) -> None:
    # Only the main process has seen all results.
    if hasattr(config, "workerinput") or not hasattr(config, "cache") or config.getoption("--skip-passed"):
        return
    config.cache.set(_CACHE_KEY, sorted(report.nodeid for report in terminalreporter.stats.get("passed", [])))
