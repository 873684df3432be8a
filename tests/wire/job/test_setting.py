"""The declaration of a key, and what follows from it for a key that a contributor adds."""

from __future__ import annotations

import inspect
import runpy
from typing import Any

import pytest
from pydantic import Field

from paramserver.cli.server_commands import set_settings
from paramserver.wire.errors import JobError
from paramserver.wire.job import schema
from paramserver.wire.job.keywords import KEYWORDS
from paramserver.wire.job.program import program_job
from paramserver.wire.job.schema import KEYS, SETTABLE_KEYS, Job, Key, TrainSection
from paramserver.wire.job.setting import JOB, RESULT, WORKER, declarations, setting
from paramserver.wire.tensors import embeddings
from paramserver.wire.transport import features


class NewTrain(TrainSection):
    clip_value: float = setting(0.0, RESULT, JOB, WORKER, ge=0)


class NewJob(Job):
    train: NewTrain = NewTrain()


NEW_KEY = Key("train", "clip_value", 0.0, declarations(NewTrain)["clip_value"])


@pytest.fixture
def _with_new_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schema, "KEYS", (*KEYS, NEW_KEY))
    monkeypatch.setattr(embeddings, "KEYS", schema.KEYS)
    monkeypatch.setitem(KEYWORDS, "clip_value", NEW_KEY)


def new_job(**sections: Any) -> Job:
    return NewJob.from_dict({"task": {"use": "m"}, "data": {"source": "d"}, "train": {"clip_value": 1.0}, **sections})


@pytest.mark.parametrize("default", [0.0, Field(default=0.0, ge=0)])
def test_a_field_without_a_declaration_is_an_error(default: Any) -> None:
    with pytest.raises(TypeError, match=r"Careless\.clip_value does not declare what it changes"):

        class Careless(TrainSection):
            clip_value: float = default


def test_an_unknown_mode_is_an_error() -> None:
    with pytest.raises(TypeError, match="'asnyc'"):
        setting(0, RESULT, JOB, WORKER, modes=("asnyc",))


@pytest.mark.usefixtures("_with_new_key")
def test_a_new_key_of_workers_is_a_feature() -> None:
    later = runpy.run_path(features.__file__)
    assert later["required_features"](new_job()) == ["train.clip_value"]
    assert set(later["FEATURES"]) - set(features.FEATURES) == {"train.clip_value"}


@pytest.mark.usefixtures("_with_new_key")
@pytest.mark.parametrize(
    ("sections", "told"),
    [
        ({"privacy": {"noise": 1.0}}, "cannot be combined with privacy"),
        ({"optimizer": {"name": "lbfgs"}}, "cannot be combined with optimizer.name = 'lbfgs'"),
    ],
)
def test_a_new_key_is_refused_wherever_it_is_not_declared(sections: dict[str, Any], told: str) -> None:
    with pytest.raises(JobError, match=f"train.clip_value = 1.0 {told}"):
        new_job(**sections)


@pytest.mark.usefixtures("_with_new_key")
def test_a_model_that_takes_its_own_local_steps_refuses_a_new_key_of_workers() -> None:
    embeddings.check_job(new_job(), ["t"])
    job = new_job(train={"clip_value": 1.0, "local_update": "difference", "local_learning_rate": 0.1})
    with pytest.raises(JobError, match=r"train\.clip_value = 1\.0 cannot be combined with the local steps"):
        embeddings.check_job(job, ["t"])


@pytest.mark.usefixtures("_with_new_key")
def test_a_program_refuses_a_new_key_of_jobs() -> None:
    with pytest.raises(JobError, match="clip_value needs a model or data"):
        program_job({"w": (2,)}, {}, 1, True, {"clip_value": 0.001})


def test_the_command_set_has_an_option_for_each_key_that_can_change() -> None:
    assert inspect.signature(set_settings).parameters.keys() - {"job", "server"} == SETTABLE_KEYS.keys()
