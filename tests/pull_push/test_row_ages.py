"""Rows keep their ages when a program starts from the result of `ps.read`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

import paramserver as ps
from paramserver.pull_push.arrays import first_parameters
from paramserver.tabular.saved_model import read_tensors
from tests.support.processes.cluster import Cluster
from tests.support.processes.servers import Servers
from tests.support.storage.small_files import treat_all_as_large

TABLES = {"t": ps.Table(1)}
STEPS_PER_DAY = 4
KEYS_PER_STEP = 10


def run(address: str, name: str, first_step: int, steps: int, init: Any = None, **limits: Any) -> dict[str, Any]:
    """Push new keys in every step. Older rows have larger values, so they would survive a tie in age."""
    with ps.connect(address, name, init=init, tables=TABLES, workers=1, rank=0, steps=steps, **limits) as server:
        for step in server.steps():
            keys = -KEYS_PER_STEP * (first_step + step) - np.arange(KEYS_PER_STEP)
            server.push({"t": (keys, np.full((KEYS_PER_STEP, 1), 100 - first_step - step, np.float32))})
    return ps.read(address, name)


def check_days_equal_one_job(address: str, name: str, **limits: Any) -> None:
    theta = None
    for day in range(3):
        theta = run(address, f"{name}-{day}", day * STEPS_PER_DAY, STEPS_PER_DAY, theta, **limits)
    expected = run(address, name, 0, 3 * STEPS_PER_DAY, **limits)
    assert theta is not None
    assert expected["t.keys"].size < 2 * STEPS_PER_DAY * KEYS_PER_STEP
    np.testing.assert_array_equal(theta["t.keys"], expected["t.keys"])
    np.testing.assert_array_equal(theta["t.rows"], expected["t.rows"])
    np.testing.assert_array_equal(STEPS_PER_DAY - theta["t.versions"], 3 * STEPS_PER_DAY - expected["t.versions"])


LIMITS = [("table_max_age", 5), ("table_max_rows", 70)]


@pytest.mark.parametrize(("key", "limit"), LIMITS)
def test_a_job_for_each_day_keeps_the_same_rows_as_one_long_job(address: str, key: str, limit: int) -> None:
    check_days_equal_one_job(address, key, **{key: limit})


@pytest.mark.long
def test_rows_keep_their_ages_on_several_servers(cluster: Cluster) -> None:
    address = Servers(cluster, 2, keep=True).addresses
    for key, limit in LIMITS:
        check_days_equal_one_job(address, key, **{key: limit})


def test_rows_keep_their_ages_in_files_and_in_any_order(
    address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theta = run(address, "saved", 0, 4, table_max_age=4)
    np.savez(tmp_path / "saved.npz", **theta)
    with ps.Client(address) as client:
        client.pull("saved", file=tmp_path / "export.safetensors")
    treat_all_as_large(monkeypatch)
    with np.load(tmp_path / "saved.npz") as archive:
        inits = {
            "npz": archive,
            "export": load_file(tmp_path / "export.safetensors"),
            "mapped": read_tensors(tmp_path / "export.safetensors"),
            "reversed": {name: values[::-1].tolist() for name, values in theta.items()},
        }
        for name, init in inits.items():
            keys = run(address, name, 4, 3, init, table_max_age=4, dtype="float32")["t.keys"]
            # The rows of the first two steps have expired.
            assert keys.tolist() == [*range(-69, -19)], name


def test_a_job_without_limits_keeps_all_rows(address: str) -> None:
    theta = run(address, "unlimited", 4, 4, run(address, "limited", 0, 4, table_max_age=4))
    assert sorted(theta) == ["t.keys", "t.rows"]
    assert theta["t.keys"].size == 80


@pytest.mark.parametrize("versions", [[1], [[1], [2]], 1, [1.0, 2.0], [2**63, 2**63], [True, False], ["1", "2"]])
def test_malformed_versions_are_refused(versions: Any) -> None:
    init = {"t.keys": [5, 6], "t.rows": [[0.0], [0.0]], "t.versions": versions}
    with pytest.raises(ps.RequestError, match=r"init.*'t\.versions'"):
        first_parameters(init, TABLES, "float32")
