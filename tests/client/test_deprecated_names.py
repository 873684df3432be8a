"""Former names still work, with a warning that names the new one."""

from __future__ import annotations

import pytest

import paramserver as ps


def test_public_names_can_be_imported_from_the_client_package() -> None:
    with pytest.warns(FutureWarning, match="importing train from paramserver.client .* import it from paramserver"):
        from paramserver.client import train
    assert train is ps.train
    with pytest.raises(ImportError):
        from paramserver.client import nothing  # noqa: F401


def test_contributions_are_the_gradient_counts() -> None:
    job = ps.Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "builtin:digits"}})
    with pytest.warns(FutureWarning, match="use result.gradient_counts"):
        assert ps.Result(job=job, run=None, gradient_counts={"w0": 3}).contributions == {"w0": 3}
