"""A real browser."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from tests.support.processes.cluster import DEADLINE_S

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    # This module needs Playwright, which `make test` does not install.
    from benchmarks.browser import chromium, find_chromium

    if find_chromium() is None:
        pytest.skip("Chromium is not installed; on Debian: apt-get install chromium")
    with chromium() as found:
        yield found


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """A tab in which no script may fail."""
    found, errors = browser.new_page(viewport={"width": 1280, "height": 720}), []
    found.set_default_timeout(3000 * DEADLINE_S)
    found.on("pageerror", lambda error: errors.append(error))
    yield found
    found.close()
    assert not errors
