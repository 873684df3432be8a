"""`RayCluster` when Ray is not installed. The tests that use Ray are in test_ray.py."""

from __future__ import annotations

import sys

import pytest

import paramserver as ps


def test_without_ray_the_error_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ps.RequestError, match=r"pip install 'paramserver\[ray\]'"):
        ps.RayCluster(workers=2)
