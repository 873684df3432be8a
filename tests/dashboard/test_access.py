"""Which request origins the dashboard accepts."""

from __future__ import annotations

import pytest

from paramserver.dashboard.access import RequestFilter


@pytest.mark.parametrize(
    ("host", "origin", "is_allowed"),
    [
        ("127.0.0.1:8050", None, True),
        ("[::1]:8050", "http://[::1]:8050", True),
        ("LocalHost:9000", "http://localhost:9000", True),
        ("evil.example:8050", None, False),
        ("evil.example:8050", "http://evil.example:8050", False),
        ("127.0.0.1.evil.example", None, False),
        ("127.0.0.1:8050", "http://evil.example", False),
        ("127.0.0.1:8050", "http://127.0.0.1:3000", False),
        ("127.0.0.1:8050", "null", False),
        ("127.0.0.1:8050", "https://hub.example", True),
        ("localhost:8050", "http://localhost:3000", False),
        ("[", None, False),
        ("", None, False),
    ],
)
def test_only_the_page_and_its_proxy_are_answered(host: str, origin: str | None, is_allowed: bool) -> None:
    assert (not RequestFilter("s", {"localhost"}, {"hub.example"}).refusal(host, origin, "s")) == is_allowed
