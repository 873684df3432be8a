"""An optimizer of PyTorch does here what it does in the framework's own loop, or is refused with the way on."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make frameworks")

from torch.optim import lr_scheduler  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import train  # noqa: E402

torch.manual_seed(0)
X, Y = torch.randn(60, 5), torch.randint(0, 3, (60,))
NET = torch.nn.Sequential(torch.nn.Linear(5, 8), torch.nn.Tanh(), torch.nn.Linear(8, 3))
LOSS = torch.nn.CrossEntropyLoss()
#: All examples in every step, so that their order does not matter.
WHOLE: dict[str, Any] = {"batch_size": 0, "shards": 1, "steps": 3, "workers": 0}

Build = Callable[[Any], Any]


def check_same(build: Build, ours: Any, x: Any = X, **settings: Any) -> ps.Result:
    """Train `ours`, and a copy of it in a loop with the optimizer that `build` returns."""
    theirs = copy.deepcopy(ours)
    optimizer = build(theirs)
    for _ in range(3):
        optimizer.zero_grad()
        LOSS(theirs(x), Y).backward()
        optimizer.step()
    result = train(ours, LOSS, (x, Y), **settings, **WHOLE)
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=0, atol=1e-6)
    return result


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("SGD", {"lr": 0.1}),
        ("SGD", {"lr": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 0.1}),
        ("Adam", {"lr": 0.01, "betas": (0.8, 0.9), "eps": 1e-3, "weight_decay": 0.1}),
        ("Adam", {"lr": 0.01, "weight_decay": 0.1, "decoupled_weight_decay": True}),
        ("AdamW", {"lr": 0.01, "weight_decay": 0.5, "fused": True}),
        ("RMSprop", {"lr": 0.01, "alpha": 0.8, "momentum": 0.5}),
        ("Adagrad", {"lr": 0.1, "initial_accumulator_value": 0.1, "eps": 1e-3}),
        ("SGD", {}),
        ("Adam", {}),
        ("AdamW", {}),
        ("RMSprop", {}),
        ("Adagrad", {}),
    ],
)
def test_an_optimizer_its_name_and_its_class_train_like_the_own_loop(name: str, options: dict[str, Any]) -> None:
    kind = getattr(torch.optim, name)

    def build(module: Any) -> Any:
        return kind(module.parameters(), **options)

    ours = copy.deepcopy(NET)
    check_same(build, ours, optimizer=build(ours))
    if not {"fused", "decoupled_weight_decay"} & options.keys():
        check_same(build, copy.deepcopy(NET), optimizer=name, **options)
        check_same(build, copy.deepcopy(NET), optimizer=kind, **options)


def test_groups_of_parameters_keep_their_rate_and_decay() -> None:
    def build(module: Any) -> Any:
        weights, biases = ([each for each in module.parameters() if each.ndim == number] for number in (2, 1))
        groups = [{"params": weights}, {"params": biases[:1], "weight_decay": 0}, {"params": biases[1:], "lr": 0.1}]
        return torch.optim.AdamW(groups, lr=0.01, weight_decay=0.5)

    ours = copy.deepcopy(NET)
    result = check_same(build, ours, optimizer=build(ours))
    assert [group.tensors for group in result.job.optimizer.groups] == [["0.bias"], ["2.bias"]]


def test_groups_of_a_compiled_module_have_the_names_of_its_parameters() -> None:
    ours = copy.deepcopy(NET)
    compiled = torch.compile(ours, backend="eager")
    groups = [{"params": [*ours[0].parameters()]}, {"params": [*ours[2].parameters()], "lr": 0.1}]
    result = train(compiled, LOSS, (X, Y), optimizer=torch.optim.SGD(groups, lr=0.2), **WHOLE)
    assert [group.tensors for group in result.job.optimizer.groups] == [["2.weight", "2.bias"]]


def test_sparse_gradients_of_an_embedding_count_like_others() -> None:
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Embedding(9, 4, sparse=True), torch.nn.Flatten(), torch.nn.Linear(8, 3))
    ids = torch.randint(0, 9, (60, 2))
    check_same(lambda each: torch.optim.SGD(each.parameters(), lr=0.5), module, ids, optimizer="SGD", lr=0.5)


def test_an_optimizer_that_has_taken_steps_is_refused() -> None:
    ours = copy.deepcopy(NET)
    optimizer = torch.optim.Adam(ours.parameters())
    LOSS(ours(X), Y).backward()
    optimizer.step()
    with pytest.raises(ps.RequestError, match=r"has already taken steps.*give a new optimizer"):
        train(ours, LOSS, (X, Y), optimizer=optimizer, **WHOLE)


def test_frozen_parameters_and_a_scheduler_leave_the_optimizer_as_it_was_made() -> None:
    def build(module: Any) -> Any:
        module[0].weight.requires_grad_(False)
        return torch.optim.SGD(module.parameters(), lr=0.1)

    ours = copy.deepcopy(NET)
    optimizer = build(ours)
    lr_scheduler.LinearLR(optimizer, start_factor=0.1)
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01)
    with pytest.raises(ps.RequestError, match=r"a scheduler changes the learning rates.*set schedule too"):
        train(ours, LOSS, (X, Y), optimizer=optimizer, **WHOLE)
    check_same(build, ours, optimizer=optimizer, schedule="constant")


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda p: torch.optim.Adam(p, amsgrad=True), "amsgrad=True of Adam has no equivalent here"),
        (lambda p: torch.optim.SGD(p, momentum=0.9, dampening=0.5), "dampening=0.5 of SGD has no equivalent"),
        (lambda p: torch.optim.RMSprop(p, centered=True), "centered=True of RMSprop"),
        (lambda p: torch.optim.NAdam(p), "optimizer NAdam has no equivalent here. Allowed: SGD, Adam, AdamW"),
        (lambda _: "NAdam", "optimizer NAdam has no equivalent here"),
        (lambda _: "Lion", "'optimizer' is 'Lion'. Allowed: 'sgd', 'adam'"),
        (lambda p: torch.optim.SparseAdam(p), "optimizer SparseAdam has no equivalent"),
        (lambda p: torch.optim.LBFGS(p), "use optimizer='lbfgs'"),
        (lambda p: [torch.optim.Adam(p), torch.optim.Adam(p)], "for a GAN, write your own loop with ps.Worker"),
        (lambda p: torch.optim.Adam(p[:2]), "lacks parameters of the module, such as '2.weight': freeze"),
        (lambda p: torch.optim.Adam([*p, torch.ones(7, requires_grad=True)]), r"of shape \(7,\) that the module lacks"),
        (
            lambda p: torch.optim.Adam([{"params": p[:2]}, {"params": p[2:], "betas": (0.5, 0.999)}]),
            "different values of beta1, 0.9 and 0.5: only learning_rate and weight_decay can differ",
        ),
    ],
)
def test_what_has_no_equivalent_is_refused_in_a_sentence(build: Any, message: str) -> None:
    module = copy.deepcopy(NET)
    with pytest.raises(ps.RequestError, match=message) as raised:
        train(module, LOSS, (X, Y), optimizer=build([*module.parameters()]), **WHOLE)
    assert "\n" not in str(raised.value)


def test_a_setting_that_is_given_twice_is_refused() -> None:
    module = copy.deepcopy(NET)
    with pytest.raises(ps.RequestError, match="learning_rate and lr are the same setting"):
        train(module, LOSS, (X, Y), learning_rate=0.1, lr=0.2, **WHOLE)
    with pytest.raises(ps.RequestError, match="learning_rate is also a setting of the optimizer"):
        train(module, LOSS, (X, Y), optimizer=torch.optim.Adam(module.parameters()), lr=0.2, **WHOLE)
    of_layers = [{"params": module[0].parameters()}, {"params": module[2].parameters(), "lr": 0.1}]
    biases = [{"tensors": ["*.bias"], "weight_decay": 0.0}]
    with pytest.raises(ps.RequestError, match="groups is also a setting of the optimizer"):
        train(module, LOSS, (X, Y), optimizer=torch.optim.AdamW(of_layers), groups=biases, **WHOLE)


@pytest.mark.parametrize(
    ("build", "settings"),
    [
        (
            lambda o: lr_scheduler.CosineAnnealingLR(o, 20, 1e-5),
            "CosineAnnealingLR by schedule='cosine', final_learning_rate=1e-05$",
        ),
        (
            lambda o: lr_scheduler.StepLR(o, 30),
            "by schedule='step', decay_rate=0.1, decay_steps=30, in which steps are batches",
        ),
        (lambda o: lr_scheduler.ExponentialLR(o, 0.9), "decay_rate=0.9, decay_steps=1"),
        (
            lambda o: lr_scheduler.SequentialLR(
                o, [lr_scheduler.LinearLR(o, 0.1, total_iters=5), lr_scheduler.CosineAnnealingLR(o, 20)], [5]
            ),
            "by warmup_steps=5, schedule='cosine', in which steps are",
        ),
        (lambda o: lr_scheduler.OneCycleLR(o, 0.1, 100), "OneCycleLR has no equivalent here. Allowed: schedule='cos"),
    ],
)
def test_a_scheduler_is_refused_with_the_settings_that_do_the_same(build: Any, settings: str) -> None:
    module = copy.deepcopy(NET)
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    with pytest.raises(ps.RequestError, match=settings):
        train(module, LOSS, (X, Y), optimizer=optimizer, scheduler=build(optimizer), **WHOLE)


def test_the_settings_for_a_scheduler_train_like_its_calls_after_each_batch() -> None:
    def loop(module: Any) -> Any:
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        scheduler = lr_scheduler.StepLR(optimizer, 2, 0.5)
        optimizer.register_step_post_hook(lambda *_: scheduler.step())
        return optimizer

    check_same(loop, copy.deepcopy(NET), optimizer="SGD", lr=0.1, schedule="step", decay_rate=0.5, decay_steps=2)
