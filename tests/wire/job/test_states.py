"""States and causes are enums in the protocol, and strings in Python."""

from __future__ import annotations

import pickle
from typing import Any, get_args

import pytest

import paramserver as ps
from paramserver.client.connection.status import Status
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.job import states


@pytest.mark.parametrize("name", ["JobState", "Cause", "FailureKind", "WorkerState", "WorkerActivity", "Topic"])
def test_every_enum_value_has_a_string(name: str) -> None:
    enum, words = getattr(pb, name), {"", *get_args(getattr(states, name))}
    assert {states.enum_name(enum, value) for value in enum.values()} == words
    assert {states.enum_name(enum, states.to_enum(enum, word)) for word in words} == words
    assert states.enum_name(enum, 99) == ""


def test_a_status_keeps_its_strings_after_pickling() -> None:
    message = pb.StatusResponse(state=pb.JOB_STATE_TRAIN, workers=[pb.WorkerStatus(state=pb.WORKER_STATE_STUCK)])
    status = pickle.loads(pickle.dumps(Status(message)))
    assert (status.state, status.cause, status.workers[0].state) == ("train", "", "stuck")


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        ({}, "converged"),
        ({"optimizer": "lbfgs", "steps": 2}, "steps"),
        ({"optimizer": "sgd", "steps": 500, "tolerance": 0.5}, "converged"),
        ({"optimizer": "sgd", "target_loss": 1e9}, "target"),
        # The job ends only after a last validation.
        ({"optimizer": "sgd", "target_loss": 1e9, "validation": "builtin:linear"}, "target"),
        ({"optimizer": "sgd", "steps": 10**7, "max_seconds": 0.05}, "time"),
        ({"optimizer": "sgd", "steps": 10**7, "progress": lambda _update: True}, "request"),
    ],
)
def test_a_result_has_the_cause_of_its_end(settings: dict[str, Any], cause: str) -> None:
    assert ps.train("linear_regression", "builtin:linear", workers=0, run=False, **settings).cause == cause
