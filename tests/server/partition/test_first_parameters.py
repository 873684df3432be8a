"""The server checks the optimizer's state that a worker sends with the first parameters."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from paramserver.server.engine import events as ev
from paramserver.server.partition.first_parameters import receive_parameters
from paramserver.server.partition.store import Store
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job.methods import BUILT_IN
from paramserver.wire.job.schema import Job

ADAM = ["mean", "square"]


def receive(names: list[str], chunks: list[list[float]], optimizer: str = "adam") -> Any:
    """Send chunks of a vector with two values, and return the last outcome or the first failure."""
    job = Job.from_dict({"task": {"use": "mlp"}, "data": {"source": "a.csv"}, "optimizer": {"name": optimizer}})
    session: Any = SimpleNamespace(name="worker", initial=None)
    initial = pb.Initial(tensors=[pb.Tensor(name="w", shape=[2])], optimizer_state=names, earlier_updates=7)
    for chunk in chunks:
        outcome = receive_parameters(session, initial, np.array(chunk, np.float32).data.cast("B"), job, BUILT_IN, 0, 9)
        if isinstance(outcome, ev.Failed):
            break
        initial = pb.Initial(offset=initial.offset + len(chunk))
    return outcome


def test_the_parameters_are_complete_only_with_all_of_the_state() -> None:
    assert isinstance(receive(ADAM, [[1, 2], [3, 4], [5]]), ev.Heartbeat)
    store = receive(ADAM, [[1, 2], [3, 4], [5], [6]])
    assert isinstance(store, Store)
    assert store.theta.tolist() == [1, 2]
    assert {name: values.tolist() for name, values in store.optimizer_state.items()} == {
        "mean": [3, 4],
        "square": [5, 6],
    }
    assert store.updater.earlier_updates == 7


@pytest.mark.parametrize(
    ("names", "chunks", "optimizer", "reason"),
    [
        (ADAM, [[1, 2]], "adagrad", "adagrad has ['accumulator']"),
        (ADAM * 1000, [[1, 2]], "adam", "adam has ['mean', 'square']"),
        ([], [[1, 2]], "adam", "adam has ['mean', 'square']"),
        (ADAM, [[1, 2, 3]], "adam", "does not fit"),
        (ADAM, [[1, 2], [3, 4], [5, 6, 7]], "adam", "does not fit"),
        (ADAM, [[1, 2], [3, np.nan]], "adam", "in the optimizer's state, tensor 'w' holds nan at element 1"),
    ],
)
def test_a_state_that_does_not_fit_is_refused(
    names: list[str], chunks: list[list[float]], optimizer: str, reason: str
) -> None:
    outcome = receive(names, chunks, optimizer)
    assert isinstance(outcome, ev.Failed)
    assert reason in outcome.reason
