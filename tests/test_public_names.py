"""`import paramserver`: the public names."""

from __future__ import annotations

import subprocess
import sys

import pytest

import paramserver as ps


def test_every_public_name_exists_and_is_documented() -> None:
    assert dir(ps) == sorted(ps.__all__)
    for name in ps.__all__:
        assert getattr(ps, name).__doc__, name
    assert ps.__version__[0].isdigit()


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="'Cleint'"):
        ps.Cleint  # type: ignore[attr-defined]  # noqa: B018


@pytest.mark.long
@pytest.mark.parametrize("module", ["server.__main__", "server.app", "worker.__main__"])
def test_a_server_or_worker_process_does_not_load_the_client(module: str) -> None:
    code = f"import sys, paramserver.{module}; print([m for m in sys.modules if m.startswith('paramserver.client')])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout == "[]\n"
