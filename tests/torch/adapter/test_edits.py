"""What a loop does to a dense weight or its gradient has PyTorch's effect, or is refused with advice that works."""

from __future__ import annotations

import copy
from threading import Thread

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import mse_loss, normalize  # noqa: E402
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, parametrize, prune  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from paramserver.torch.model.random_numbers import seeded  # noqa: E402
from tests.support.processes.torch_ranks import largest_difference  # noqa: E402

X = torch.linspace(-2, 2, 24).double().view(8, 3).sin()
MASK = torch.tensor([1.0, 0.0, 1.0])
ADAM = {"optimizer": "adam", "learning_rate": 0.1}


def network():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 3), nn.Tanh(), nn.Linear(3, 1)).double()
    model[0].bias.requires_grad_(False)
    model.register_buffer("order", torch.arange(3))
    model.register_buffer("strided", torch.arange(6)[::7])
    return model


def loss_of(model, x=X):
    return mse_loss(model(x), 5 * x[:, :1])


def backward(model, x=X):
    loss_of(model, x).backward()


def plain_loop(model, body, steps, clip=None):
    optimizer = torch.optim.Adam(model.parameters(), 0.1)
    for _ in range(steps):
        optimizer.zero_grad()
        body(model, X)
        if clip:
            clip_grad_norm_(model.parameters(), clip)
        optimizer.step()
    return model.state_dict()


def on_two_ranks(job, models, body, steps, **settings):
    """Run two ranks in threads. Each has half of the rows."""
    errors = []

    def loop(rank):
        try:
            with connect(models[rank], steps=steps, **ADAM, **settings, **job | {"rank": rank, "workers": 2}) as run:
                for _ in run.steps():
                    body(models[rank], X[rank::2])
                    run.push()
        except ps.ModelError as error:
            errors.append(error)

    threads = [Thread(target=loop, args=(rank,)) for rank in range(2)]
    # The ranks may restore the global generators in the wrong order.
    with seeded(0):
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    if errors:
        raise errors[0]
    return models[0].state_dict()


EDITS = {
    "clamp": lambda model: model[0].weight.data.clamp_(-0.1, 0.1),
    "assign": lambda model: setattr(model[0].weight, "data", normalize(model[0].weight.data)),
    "one value": lambda model: model[0].weight.data[1, 1].mul_(1 + 1e-15),
    "negate two": lambda model: model[0].weight.data[0, :2].neg_(),
    "numpy": lambda model: model[0].weight.data.numpy().fill(0),
    "init": lambda model: nn.init.zeros_(model[0].weight.data),
    "prune": lambda model: prune.l1_unstructured(model[0], "weight", 3),
    "convert": lambda model: model.float().double(),
    "frozen": lambda model: model[0].bias.data.add_(1),
    "buffer": lambda model: model.order.data.add_(1),
    "new layer": lambda model: model.__setitem__(2, nn.Linear(3, 1).double()),
    "added layer": lambda model: model.append(nn.Linear(1, 1).double()),
}


@pytest.mark.parametrize("edit", EDITS)
def test_a_single_edit_in_any_step_is_refused_before_the_next_update(job, edit):
    model = network()
    with pytest.raises(ps.ModelError, match="before connect"), connect(model, steps=20, **job) as run:  # noqa: PT012
        for step in run.steps():
            backward(model)
            run.push()
            if step == 10:
                EDITS[edit](model)
    assert run.step == 11
    assert "data" not in vars(torch.Tensor)


def test_edits_through_an_alias_from_before_connect_are_refused(job):
    model = network()
    alias = model[0].weight.detach().numpy()
    with pytest.raises(ps.ModelError, match=r"has changed 0\.weight"), connect(model, steps=20, **job) as run:  # noqa: PT012
        for _ in run.steps():
            alias *= 0.9
            backward(model)
            run.push()


def perturbs_and_restores(model, x):
    old = model[0].weight.data.clone()
    model[0].weight.data.add_(0.1 * MASK)
    backward(model, x)
    model[0].weight.data.copy_(old)


def only_reads(model, x):
    model.to("cpu")
    backward(model, x)
    assert sum(each.data.norm() + each.grad.data.norm() for each in model[2].parameters()) > 0


def assigns_gradients(model, x):
    (model[2].weight.grad,) = torch.autograd.grad(loss_of(model, x), [model[2].weight])


def masks_with_a_hook(model, x):
    with model[0].weight.register_hook(lambda each: each * MASK):
        backward(model, x)


def drops_a_gradient(model, x):
    backward(model, x)
    model[0].weight.grad = None


@pytest.mark.parametrize(
    "body", [perturbs_and_restores, only_reads, assigns_gradients, masks_with_a_hook, drops_a_gradient]
)
def test_harmless_uses_equal_the_plain_loop(job, body):
    result = on_two_ranks(job, [network(), network()], body, 5)
    assert largest_difference(result, plain_loop(network(), body, 5)) < 1e-12


class Clamped(nn.Module):
    def forward(self, weight):
        return weight.clamp(-0.3, 0.3)


def test_a_parametrization_and_a_lasting_hook_equal_the_plain_loop(job):
    models = [network() for _ in range(3)]
    for model in models:
        parametrize.register_parametrization(model[0], "weight", Clamped())
        model[2].weight.register_hook(lambda each: each * MASK + 0.01)
        model[2].bias.register_hook(lambda _: None)
    assert largest_difference(on_two_ranks(job, models, backward, 9), plain_loop(models[2], backward, 9)) < 1e-12
    assert models[0][0].weight.abs().max() <= 0.3


CLIPS = {
    "norm": lambda model: clip_grad_norm_(model.parameters(), 0.5),
    "value": lambda model: clip_grad_value_(model.parameters(), 0.5),
    "data": lambda model: model[2].weight.grad.data.clamp_(-0.01, 0.01),
    "assign": lambda model: setattr(model[2].weight, "grad", model[2].weight.grad.sign()),
}


@pytest.mark.parametrize("clip", CLIPS)
def test_clipping_in_the_loop_is_right_on_one_rank_and_refused_on_two(job, clip):
    def body(model, x):
        backward(model, x)
        CLIPS[clip](model)

    model = network()
    with connect(model, steps=5, **ADAM, **job) as run:
        for _ in run.steps():
            body(model, X)
            run.push()
    assert largest_difference(model.state_dict(), plain_loop(network(), body, 5)) < 1e-12
    with pytest.raises(ps.ModelError, match="clip_norm"):
        on_two_ranks(job | {"name": f"two-{clip}"}, [network(), network()], body, 5)


def test_a_hook_that_clips_is_refused(job):
    models = [network(), network()]
    for model in models:
        model[2].weight.register_hook(lambda each: each.clamp(-5, 5))
    with pytest.raises(ps.ModelError, match=r"2\.weight in a way that is not linear"):
        on_two_ranks(job, models, backward, 5)


def test_clip_norm_equals_the_plain_loop_that_clips(job):
    result = on_two_ranks(job, [network(), network()], backward, 9, clip_norm=0.5)
    assert largest_difference(result, plain_loop(network(), backward, 9, clip=0.5)) < 1e-6


def test_a_moving_average_through_data_is_refused_until_it_is_averaged(job):
    def with_teacher():
        return nn.ModuleDict({"student": network(), "teacher": copy.deepcopy(network()).requires_grad_(False)})

    def body(model, x):
        model.teacher[2].weight.data.lerp_(model.student[2].weight.data, 0.5)
        backward(model.student, x)

    with pytest.raises(ps.ModelError, match=r"averaged=\['teacher\.2\.weight'\]"):
        on_two_ranks(job, [with_teacher(), with_teacher()], body, 5)
    with ps.Client(job["address"]) as client:
        client.stop()
    models = [with_teacher(), with_teacher()]
    result = on_two_ranks(job | {"name": "teacher"}, models, body, 5, averaged=["teacher.2.weight"])
    assert largest_difference(result, plain_loop(with_teacher(), body, 5)) < 1e-12


def test_a_sparse_gradient_of_a_dense_tensor_is_refused_with_adam(job):
    model = nn.ParameterList([torch.ones(9, 3)])
    with pytest.raises(ps.ModelError, match="SparseAdam"), connect(model, steps=1, **ADAM, **job) as run:  # noqa: PT012
        for _ in run.steps():
            nn.functional.embedding(torch.tensor([1]), model[0], sparse=True).sum().backward()
            run.push()
