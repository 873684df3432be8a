"""The `[optimizer]` table: the options that each optimizer accepts and refuses."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import ValidationError

from paramserver.wire.errors import JobError
from paramserver.wire.job.optimizer_section import OPTIMIZERS, OptimizerSection, TensorGroup
from paramserver.wire.job.schema import Job
from paramserver.wire.job.schema_errors import explain_fault


def refusal(**options: Any) -> str:
    with pytest.raises(JobError) as caught:
        Job.from_dict({"task": {"use": "t"}, "data": {"source": "d"}, "optimizer": options})
    return str(caught.value)


def test_the_records_list_exactly_the_fields_that_are_options() -> None:
    listed = {option for record in OPTIMIZERS.values() for option in record.options}
    assert sorted(listed) == OptimizerSection.options()


def test_an_option_of_another_optimizer_is_refused_with_the_valid_options() -> None:
    message = refusal(name="adam", momentum=0.9)
    assert "momentum = 0.9" in message
    assert "adam, which takes beta1, beta2, epsilon, weight_decay" in message


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"name": "adam", "epsilon": 0.0}, "epsilon"),
        ({"name": "ftrl", "beta": 0.0}, "beta"),
        ({"name": "ftrl", "schedule": "cosine"}, "'cosine'"),
        ({"name": "ftrl", "warmup_steps": 3}, "warmup_steps = 3"),
        ({"schedule": "cosine", "final_learning_rate": 0.2}, "final_learning_rate = 0.2 is above"),
        ({"name": "rmsprop", "rho": 1.0}, "rho"),
    ],
)
def test_invalid_optimizer_options_are_refused_by_name(options: dict[str, Any], named: str) -> None:
    assert named in refusal(**options)


@pytest.mark.parametrize(
    ("section", "key", "value"),
    [
        ("data", "batch_size", 256),
        ("train", "mode", "async"),
        ("train", "backup_workers", 2),
        ("train", "reduce", "sum"),
        ("train", "aggregate", "median"),
        ("train", "refuse_norm", 1.0),
        ("train", "local_steps", 2),
        ("stop", "tolerance", 0.1),
        ("wire", "push", "top_k.py:TopK"),
        ("wire", "pull", "bf16"),
        ("optimizer", "learning_rate", 0.2),
        ("optimizer", "clip_norm", 1.0),
        ("optimizer", "schedule", "cosine"),
        ("optimizer", "momentum", 0.5),
        ("optimizer", "groups", [{"tensors": ["b"], "learning_rate": 1.0}]),
    ],
)
def test_lbfgs_refuses_options_that_prevent_an_exact_full_batch_loss(section: str, key: str, value: Any) -> None:
    tables: dict[str, dict[str, Any]] = {
        "task": {"use": "t"},
        "data": {"source": "d", "batch_size": 0},
        "optimizer": {"name": "lbfgs"},
    }
    Job.from_dict(tables)
    tables[section] = tables.get(section, {}) | {key: value}
    with pytest.raises(JobError, match=rf"{key}\b.*lbfgs|lbfgs.*{key}\b"):
        Job.from_dict(tables)


@pytest.mark.parametrize(
    ("section", "group", "message"),
    [
        ({}, {"name": "lbfgs"}, "'optimizer.groups.0.name' is 'lbfgs'. Allowed: 'sgd', "),
        ({}, {"name": "mine.py:Mine"}, "'optimizer.groups.0.name' is 'mine.py:Mine'. Allowed: 'sgd', "),
        ({}, {"name": "adam", "beta1": 1}, "'optimizer.groups.0.beta1' is 1: input should be less than 1"),
        ({}, {"name": "adagrad", "momentum": 0.5}, "momentum = 0.5 has no meaning for adagrad"),
        ({}, {"name": "ftrl", "weight_decay": 0.5}, "weight_decay = 0.5 has no meaning for ftrl"),
        ({}, {"name": "sgd", "schedule": "cosine"}, "unknown key 'optimizer.groups.0.schedule'"),
        ({}, {"name": "adam", "eps": 0.1}, "did you mean 'epsilon'? Allowed: average, beta1, beta2, epsilon, "),
        ({}, {"name": "sgd", "average": True}, "average = true cannot be combined with name"),
        ({"momentum": 0.9}, {"momentum": 0.5}, "momentum needs name"),
        ({"schedule": "cosine"}, {"name": "ftrl"}, "'cosine' with warmup_steps = 0 has no meaning for ftrl"),
        ({"warmup_steps": 3}, {"name": "ftrl"}, "warmup_steps = 3 has no meaning for ftrl"),
        ({"name": "ftrl"}, {"learning_rate": 0.5}, "groups cannot be combined with ftrl"),
        ({"name": "mine.py:Mine"}, {"name": "sgd"}, "groups cannot be combined with mine.py:Mine"),
    ],
)
def test_the_optimizer_of_a_group_is_checked(section: dict[str, Any], group: dict[str, Any], message: str) -> None:
    assert message in refusal(**section, groups=[{"tensors": ["t"], **group}])


def test_a_group_with_an_optimizer_has_its_defaults_and_inherits_nothing() -> None:
    groups = [{"tensors": ["a"], "name": "adamw"}, {"tensors": ["b"], "name": "adagrad"}]
    keys = {"name": "adam", "learning_rate": 0.5, "beta1": 0.5, "epsilon": 0.5, "weight_decay": 0.5, "groups": groups}
    section = OptimizerSection.model_validate(keys)
    for copy in (section.model_dump(), section.non_defaults()):
        assert OptimizerSection.model_validate(copy).of_tables("abc") == {
            "a": OptimizerSection(name="adamw", learning_rate=0.001, weight_decay=0.01),
            "b": OptimizerSection(name="adagrad", learning_rate=0.01),
            "c": section,
        }


def test_an_unknown_key_of_a_group_is_explained_without_a_job() -> None:
    with pytest.raises(ValidationError) as caught:
        TensorGroup.model_validate({"tensors": ["*"], "rate": 0.1})
    assert explain_fault(caught.value.errors()[0], TensorGroup).startswith("unknown key 'rate'")


@pytest.mark.parametrize("patterns", [[f"*{number}" for number in range(5000)], ["[a-\uffff]"]])
def test_patterns_that_would_take_long_to_match_are_refused(patterns: list[str]) -> None:
    with pytest.raises(JobError, match=r"optimizer\.groups"):
        OptimizerSection.model_validate({"groups": [{"tensors": patterns}]}).groups_of(["w"])
