"""Tests of `python -m benchmarks.rounds`. None of them asserts how long a round takes."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from benchmarks.constant import VALUE
from benchmarks.rounds import constant_job, main, time_rounds
from paramserver import RequestError
from paramserver.models.loading.access import Access
from paramserver.wire.tensors.layout import pack
from paramserver.wire.transport import shared_memory
from paramserver.worker.compute import GradientComputation, shard_gradient


def test_workers_of_timed_rounds_write_their_gradient_once(tmp_path: Path) -> None:
    """Writing it again would be timed too."""
    computation = GradientComputation(constant_job(5, 2, train={"steps": 2}), Access.unrestricted(tmp_path))
    theta, out = computation.initial(0), {"theta": np.zeros(5, np.float32)}
    for step in range(2):
        gradient = shard_gradient(computation, theta, 0, step, out)
        pack(gradient.arrays, out, scale=gradient.samples)
        assert out["theta"].tolist() == [VALUE] * 5
        out["theta"].flags.writeable = False


@pytest.mark.long
@pytest.mark.parametrize("transport", ["shm", "stream"])
def test_the_command_times_rounds_and_bare_sockets(transport: str, capsys: pytest.CaptureFixture[str]) -> None:
    if transport == "shm" and not shared_memory.AVAILABLE:
        pytest.skip("this system cannot share memory between processes")
    main(size=1000, rounds=20, transport=transport, as_json=True)
    found = json.loads(capsys.readouterr().out)
    assert 0 < found["p10_ms"] <= found["median_ms"] <= found["p90_ms"]
    assert found["sockets_ms"] > 0
    assert found["bytes_pushed"] == (0 if transport == "shm" else 2 * 1000 * 4)


def test_numbers_out_of_range_and_unknown_transports_are_refused() -> None:
    with pytest.raises(RequestError, match="rounds is 4, allowed are 5 to"):
        time_rounds(1000, 2, 4)
    with pytest.raises(RequestError, match="'shn', allowed are auto, shm, stream, grpc, did you mean 'shm'"):
        time_rounds(1000, 2, 5, "shn")
    with pytest.raises(RequestError, match="workers is 100000"):
        time_rounds(1000, 100_000, 5)
    with pytest.raises(RequestError, match="size is"):
        time_rounds(2**64, 2, 5)
