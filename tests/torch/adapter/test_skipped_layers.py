"""Layers without a gradient stay as they are, so models can take turns, and layers can be frozen and unfrozen."""

from __future__ import annotations

import copy
from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import mse_loss, softplus  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from tests.support.processes.servers import Servers  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, die, largest_difference, pause  # noqa: E402

ADAMW = {"optimizer": "adamw", "learning_rate": 0.01, "weight_decay": 0.1}


def gan():
    """Return the networks, and a loader of noise and of points around (3, -2)."""
    torch.manual_seed(0)
    generator = nn.Sequential(nn.Linear(2, 16), nn.Tanh(), nn.Linear(16, 2))
    critic = nn.Sequential(nn.Linear(2, 16), nn.LeakyReLU(0.2), nn.Linear(16, 1))
    data = TensorDataset(torch.randn(320, 2).double(), 0.5 * torch.randn(320, 2).double() + torch.tensor([3, -2]))
    return nn.ModuleDict({"generator": generator, "critic": critic}).double(), DataLoader(data, 32)


def gan_backward(model, step, noise, real):
    """The critic has two steps out of three."""
    drawn = model.generator(noise)
    if step % 3 < 2:
        (softplus(model.critic(drawn.detach())).mean() + softplus(-model.critic(real)).mean()).backward()
    else:
        softplus(-model.critic(drawn)).mean().backward()
        model.critic.zero_grad()


def faults(run, points):
    for rank, step, action in points:
        if (run.rank, run.step) == (rank, step):
            {"die": die, "pause": pause}[action](f"step {step}")


def gan_loop(job, epochs, points=(), **settings):
    model, loader = gan()
    groups = [{"tensors": ["critic.*"], "learning_rate": 0.02}]
    with connect(model, loader, epochs=epochs, beta1=0.5, groups=groups, **ADAMW, **settings, **job) as run:
        for _ in run.epochs():
            for batch in run.batches():
                faults(run, points)
                gan_backward(model, run.step, *batch)
                run.push()
    return model.state_dict()


def plain_gan(epochs):
    model, loader = gan()
    generator, critic = (
        torch.optim.AdamW(part.parameters(), rate, (0.5, 0.999), weight_decay=0.1)
        for part, rate in ((model.generator, 0.01), (model.critic, 0.02))
    )
    for step, batch in enumerate([*loader] * epochs):
        model.zero_grad()
        gan_backward(model, step, *batch)
        (critic if step % 3 < 2 else generator).step()
    return model.state_dict()


@pytest.mark.ci
def test_a_gan_with_alternating_steps_equals_its_plain_loop_through_kills(cluster):
    servers = Servers(cluster, 2, keep=True)
    ranks = Ranks(cluster, servers.addresses, gan_loop, 2, epochs=4, points=[(1, 8, "die"), (0, 25, "pause")])
    ranks.restart_when_killed(1)

    def save_and_kill():
        with ps.Client(servers.addresses) as client:
            client.checkpoint()
        servers.kill(1)

    ranks.when_paused("step 25", save_and_kill)
    for result in ranks.results():
        assert largest_difference(result, plain_gan(4)) < 1e-10


@pytest.mark.ci
def test_a_gan_learns_in_async(cluster):
    model, loader = gan()
    model.load_state_dict(
        Ranks(cluster, Servers(cluster, 2).addresses, gan_loop, 2, epochs=90, mode="async").results()[0]
    )
    noise, real = loader.dataset.tensors
    assert (model.generator(noise).mean(0) - real.mean(0)).norm() < 1.5 < real.mean(0).norm()


def pretrained():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1)).double()
    x = torch.randn(40, 4).double()
    return model, DataLoader(TensorDataset(x, x[:, :1] * x[:, 1:2]), 8)


def at_top_of_epoch(model, epoch):
    """Like most loops, this changes a layer once, and relies on the change to last."""
    if epoch == 1:
        model[2].requires_grad_(True)
    if epoch == 4:
        model[4].requires_grad_(False)


def at_top_of_step(model, step):
    if step == 11:
        model[0].requires_grad_(True)
    if step == 21:
        model[4].requires_grad_(True)


def tuning_loop(job, epochs=6, points=(), **settings):
    model, loader = pretrained()
    with connect(model, loader, epochs=epochs, **ADAMW, **settings, **job) as run:
        model[:4].requires_grad_(False)
        for epoch in run.epochs():
            at_top_of_epoch(model, epoch)
            for x, y in run.batches():
                faults(run, points)
                at_top_of_step(model, run.step)
                mse_loss(model(x), y).backward()
                run.push()
    return model.state_dict()


def plain_tuning(epochs=6):
    model, loader = pretrained()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, weight_decay=0.1)
    model[:4].requires_grad_(False)
    for epoch in range(epochs):
        at_top_of_epoch(model, epoch)
        for step, (x, y) in enumerate(loader, 5 * epoch):
            at_top_of_step(model, step)
            optimizer.zero_grad()
            mse_loss(model(x), y).backward()
            optimizer.step()
    return model.state_dict()


@pytest.mark.ci
def test_layers_stay_unfrozen_in_ranks_that_restart(cluster):
    # At the top of the epoch that unfreezes, in a later one, right after a step that unfreezes, and in the epoch whose
    # top would freeze a layer again.
    points = [(1, 5, "die"), (0, 10, "die"), (1, 12, "die"), (0, 23, "die")]
    ranks = Ranks(cluster, Servers(cluster, 2).addresses, tuning_loop, 2, points=points)
    for rank, _, _ in points:
        ranks.restart_when_killed(rank)
    for result in ranks.results():
        assert largest_difference(result, plain_tuning()) < 1e-12


@pytest.mark.ci
@pytest.mark.parametrize(("saved", "killed"), [(2, 13), (5, 8), (10, 13), (0, 23)])
def test_layers_are_frozen_again_when_a_server_goes_back(cluster, saved, killed):
    servers = Servers(cluster, 2, keep=True)
    ranks = Ranks(cluster, servers.addresses, tuning_loop, 2, points=[(0, saved, "pause"), (0, killed, "pause")])
    with ps.Client(servers.addresses) as client:
        ranks.when_paused(f"step {saved}", client.checkpoint)
    ranks.when_paused(f"step {killed}", partial(servers.kill, 0))
    for result in ranks.results():
        assert largest_difference(result, plain_tuning()) < 1e-12
    assert "has gone back" in ranks.output()


@pytest.mark.ci
def test_a_fine_tuning_learns_in_async(cluster):
    model, loader = pretrained()
    x, y = loader.dataset.tensors
    first = mse_loss(model(x), y)
    ranks = Ranks(cluster, Servers(cluster, 2).addresses, tuning_loop, 2, epochs=60, mode="async")
    model.load_state_dict(ranks.results()[0])
    assert mse_loss(model(x), y) < 0.2 * first


def test_unused_layers_and_skipped_batches_equal_the_plain_loop(job):
    model = nn.ModuleList([nn.Linear(3, 1) for _ in range(3)]).double()
    plain, x = copy.deepcopy(model), torch.randn(8, 3).double()
    optimizer = torch.optim.AdamW(plain.parameters(), 0.01, weight_decay=0.1)
    with connect(model, steps=12, **ADAMW, **job) as run:
        for step in run.steps():
            if step % 5 == 3:
                run.push(samples=0)
                continue
            for each in model, plain:
                each[step % 2](x).square().mean().backward()
            run.push()
            optimizer.step()
            optimizer.zero_grad()
    assert largest_difference(model.state_dict(), plain.state_dict()) < 1e-14


def test_a_gan_that_keeps_its_graph_across_a_push_is_told_why_that_fails(job):
    model, loader = gan()
    with pytest.raises(RuntimeError, match="forward pass each"), connect(model, loader, epochs=1, **job) as run:  # noqa: PT012
        for _ in run.epochs():
            for noise, _ in run.batches():
                drawn = model.generator(noise)
                model.critic(drawn.detach()).mean().backward()
                run.push()
                model.critic(drawn).mean().backward()


def test_a_model_may_be_frozen_for_validation(job):
    model, loader = pretrained()
    with connect(model, loader, epochs=2, **ADAMW, **job) as run:
        for _ in run.epochs():
            model.requires_grad_(True)
            for x, y in run.batches():
                mse_loss(model(x), y).backward()
                run.push()
            model.requires_grad_(False)
    assert run.step == 9


def test_what_a_restart_would_lose_is_refused(job):
    model, loader = pretrained()
    model[0].requires_grad_(False)

    def train(name, at_top=lambda: None, at_end=lambda: None):
        with connect(copied, loader, epochs=2, **job | {"name": name}) as run:
            for _ in run.epochs():
                at_top()
                for x, y in run.batches():
                    mse_loss(copied(x), y).backward()
                    run.push()
                at_end()

    copied = copy.deepcopy(model)
    with pytest.raises(ps.ModelError, match=r"unfreezes 0\.weight.*freeze it inside the `with` block"):
        train("late", at_top=copied.requires_grad_)
    with ps.Client(job["address"]) as client:
        client.stop()
    copied = copy.deepcopy(model)
    with pytest.raises(ps.ModelError, match=r"2\.bias after run\.push.*top of the next epoch"):
        train("end", at_end=partial(copied[2].requires_grad_, False))


def with_tables():
    torch.manual_seed(0)
    tables = {name: nn.Embedding(9, 2, sparse=True) for name in ("a", "b", "c")}
    return nn.ModuleDict(tables | {"bag": nn.EmbeddingBag(9, 2, sparse=True), "head": nn.Linear(2, 1)}).double()


def tables_backward(model, step, rank):
    """One table is unfrozen later, one is used in every other step, and one has empty bags in some."""
    if step == 4:
        model.a.requires_grad_(True)
    ids = (torch.arange(3) + step + 4 * rank) % 9
    rows = model.a(ids) * model.c(ids) + (model.b(ids) if step % 2 else 1)
    rows = rows + model.bag(ids[: step % 3], torch.tensor([0]))
    model.head(rows).square().mean().backward()


def tables_loop(job):
    model = with_tables()
    with connect(model, steps=12, optimizer="adam", learning_rate=0.1, epsilon=1e-30, **job) as run:
        model.a.requires_grad_(False)
        for step in run.steps():
            faults(run, [(1, 7, "die")])
            tables_backward(model, step, run.rank)
            run.push()
    return model.state_dict()


@pytest.mark.ci
def test_adam_counts_the_steps_of_each_table_as_sparse_adam_does(cluster):
    ranks = Ranks(cluster, Servers(cluster, 2).addresses, tables_loop, 2)
    ranks.restart_when_killed(1)
    plain = with_tables()
    *tables, head = plain.values()
    optimizers = [
        torch.optim.SparseAdam([each.weight for each in tables], 0.1, eps=1e-30),
        torch.optim.Adam(head.parameters(), 0.1, eps=1e-30),
    ]
    plain.a.requires_grad_(False)
    for step in range(12):
        plain.zero_grad()
        for rank in range(2):
            tables_backward(plain, step, rank)
        for optimizer in optimizers:
            optimizer.step()
    assert largest_difference(ranks.results()[0], plain.state_dict()) < 1e-10
