"""Every kind of lookup trains as in PyTorch, one pull serves a step, and what a rank expects changes no bit."""

from __future__ import annotations

import copy
import gc
import warnings
import weakref
from dataclasses import dataclass
from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn import functional  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from paramserver.torch.adapter.embeddings.routes import Routes  # noqa: E402
from tests.support.processes.servers import Servers  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, die, largest_difference, pause  # noqa: E402

STEPS = 6


def offsets_of(ids):
    """Bags of different sizes, of which the first few are empty."""
    return torch.arange(len(ids)) ** 2 // 12


def weights_of(model, ids):
    return model.a(ids[:, 0])[:, :3].sigmoid()


def lazy_gradients(model, ids):
    """The later lookups get a gradient that autograd has only marked as negated, or as zero."""
    first, second, third = (model.a(ids.repeat(1, 50)) for _ in range(3))
    return (torch.complex(first, second).conj() * (1 + 2j)).real.mean(1) + third.sgn().mean(1)


#: Each kind of lookup returns shape (n, 4), and needs this many pulls in a step.
KINDS = {
    "columns": (lambda m, x: m.a(x[:, 0]) * m.b(x[:, -1].int()), 1),
    "ranges": (lambda m, x: m.a(x[:, :-1]).sum(1) * m.b(x[:, 1:]).sum(1), 1),
    "computed": (lambda m, x: m.a(x[:, 0]) * m.b(x[:, 1] * 7 % 20), 2),
    "in place": (lambda m, x: m.a(x[:, 0]).mul_(2) * m.b(x).relu_().sum(1), 1),
    "twice": (lambda m, x: m.a(x[:, 1]) * m.a(x[:, 0]) - m.a(x).sum(1) * m.a(x[:, 1]), 1),
    "large": (
        lambda m, x: m.a(x[:, 0]) * m.a(x.repeat(1, 50)).mean(1) + m.means(x) * m.means(x.repeat(150, 1))[: len(x)],
        3,
    ),
    "lazy gradients": (lazy_gradients, 3),
    "two widths": (lambda m, x: m.narrow(x[:, 0]) * m.a(x[:, 1]) + m.narrow(x[:, 2]), 1),
    "unused": (lambda m, x: m.a(x[:, 0]) * m.b(x[:, 1]).detach(), 1),
    "one id": (lambda m, x: m.a(x[:, 0]) * m.b(torch.tensor(3)), 2),
    "no ids": (lambda m, x: m.a(x[:, 0]) + m.b(x[:0, 1]).sum(), 2),
    "padding": (lambda m, x: m.padded(x).sum(1) * m.a(x[:, 0]), 1),
    "functional": (lambda m, x: functional.embedding(x[:, 2], m.a.weight, padding_idx=-1, sparse=True), 1),
    "by frequency": (lambda m, x: functional.embedding(x[:, 2], m.a.weight, scale_grad_by_freq=True), 1),
    "sum": (lambda m, x: m.sums(x) * m.a(x[:, 0]), 1),
    "mean": (lambda m, x: m.means(x[:, 1:]) * m.a(x[:, 0]), 1),
    "offsets": (lambda m, x: m.sums(x.ravel(), offsets_of(x)) * m.means(x.ravel(), offsets_of(x)), 1),
    "last offset": (lambda m, x: m.ended(x.ravel().int(), torch.arange(0, x.numel() + 1, 3).int()), 1),
    "max": (lambda m, x: functional.embedding_bag(x, m.a.weight, mode="max", padding_idx=2), 1),
    "learned weights": (lambda m, x: m.sums(x, per_sample_weights=weights_of(m, x)), 1),
    "checkpointed": (lambda m, x: checkpoint(lambda: m.a(x[:, 0]) * m.b(x[:, 1]), use_reentrant=False), 1),
}


class Model(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.kind = kind
        self.a, self.b = nn.Embedding(20, 4, sparse=True), nn.Embedding(20, 4, sparse=True)
        self.narrow = nn.Embedding(20, 1, sparse=True)
        self.padded = nn.Embedding(20, 4, padding_idx=5, sparse=True, _weight=torch.randn(20, 4))
        self.sums = nn.EmbeddingBag(20, 4, mode="sum", padding_idx=1, sparse=True)
        self.means = nn.EmbeddingBag(20, 4, mode="mean", padding_idx=0, sparse=True)
        self.ended = nn.EmbeddingBag(20, 4, include_last_offset=True, sparse=True)
        self.head = nn.Linear(4, 1)

    def forward(self, x):
        return self.head(KINDS[self.kind][0](self, x)).square().mean()


def ids_of(step):
    return torch.randint(20, (32 - step % 3, 3), generator=torch.Generator().manual_seed(step))


@pytest.fixture
def pulls(monkeypatch):
    """Gets the names of the tables of each pull of rows."""
    made = []
    pull = ps.Connection._pull_bundles

    def noting_pull(self, bundles):
        made.append(sorted(name for each in bundles for name, keys in each.split(each.keys).items() if keys.size))
        return pull(self, bundles)

    monkeypatch.setattr(ps.Connection, "_pull_bundles", noting_pull)
    return made


@pytest.mark.parametrize("kind", KINDS)
def test_a_lookup_trains_as_in_pytorch_and_expecting_it_changes_no_bit(job, pulls, monkeypatch, kind):
    plain = Model(kind)
    models = copy.deepcopy(plain), copy.deepcopy(plain)
    optimizer = torch.optim.SGD(plain.double().parameters(), 0.05)
    for step in range(STEPS):
        optimizer.zero_grad()
        plain(ids_of(step)).backward()
        optimizer.step()
    counts = []
    for number, model in enumerate(models):
        with connect(model, steps=STEPS, learning_rate=0.05, **job | {"name": f"{job['name']}-{number}"}) as run:
            for step in run.steps():
                pulls.clear()
                model(ids_of(step)).backward()
                counts.append(len(pulls))
                run.push()
        monkeypatch.setattr(Routes, "learn", lambda *_: None)
    assert counts[2:STEPS] == (STEPS - 2) * [KINDS[kind][1]]
    assert largest_difference(models[0].state_dict(), plain.state_dict()) < 1e-5
    assert largest_difference(models[0].state_dict(), models[1].state_dict()) == 0


def all_kinds_loop(job, has_faults=False):
    models = nn.ModuleList(map(Model, KINDS))
    with connect(models, steps=14, optimizer="adam", learning_rate=0.01, **job) as run:
        for step in run.steps():
            if has_faults and step == 3 + 6 * run.rank:
                die(f"rank {run.rank}")
            if has_faults and run.rank == 0 and step in (6, 12):
                pause(f"step {step}")
            sum(model(ids_of(2 * step + run.rank)) for model in models).backward()
            run.push()
    return models.state_dict()


@pytest.mark.long
@pytest.mark.timeout(600)
def test_every_kind_of_lookup_keeps_its_bits_through_kills_of_ranks_and_servers(cluster, address):
    expected = Ranks(cluster, address, all_kinds_loop, 2).results()[0]
    servers = Servers(cluster, 2, keep=True)
    ranks = Ranks(cluster, servers.addresses, all_kinds_loop, 2, has_faults=True)
    for number, step in enumerate([6, 12]):
        ranks.restart_when_killed(number)
        ranks.when_paused(f"step {step}", partial(servers.kill, number))
    assert [largest_difference(each, expected) for each in ranks.results()] == [0, 0]


def test_a_table_that_the_loop_pulls_itself_may_lie_between_those_of_the_model(job):
    model = Model("columns")
    plain = copy.deepcopy(model)
    plain(ids_of(0)).backward()
    torch.optim.SGD(plain.parameters(), 0.05).step()
    with connect(model, steps=1, learning_rate=0.05, tables={"aa": ps.Table(4)}, **job) as run:
        for step in run.steps():
            model(ids_of(step)).backward()
            run.push()
        assert not run.server.pull(rows={"aa": range(20)})["aa"].any()
    assert largest_difference(model.state_dict(), plain.state_dict()) < 1e-6


@pytest.mark.parametrize(("limit", "reads"), [(1000, 1), (160, 4), (32, 19)])
def test_small_tables_come_back_in_one_read_and_large_ones_in_blocks(job, pulls, monkeypatch, limit, reads):
    monkeypatch.setattr("paramserver.torch.adapter.embeddings.tables.MAX_SELECTED_KEYS", limit)
    model = Model("columns")
    before = copy.deepcopy(model.state_dict())
    stale = [each.data for name, each in model.named_parameters() if not name.startswith("head.")]
    with connect(model, steps=1, **job) as run:
        for _ in run.steps():
            for each in stale:
                each.zero_()
            run.push(samples=0)
    assert len(pulls) == reads
    assert largest_difference(model.state_dict(), before) == 0


def test_a_gradient_of_rows_that_is_not_finite_names_its_table(job):
    model = Model("columns")
    with connect(model, steps=1, learning_rate=0.05, **job) as run:
        for _ in run.steps():
            (model.a(ids_of(0)) + torch.inf * model.b(ids_of(0))).sum().backward()
            with pytest.raises(ps.ModelError, match=r"gradient 'b\.weight' holds inf"):
                run.push()
            run.push(samples=0)


def test_ids_that_differ_from_the_expected_ones_get_their_own_rows(job):
    class Changing(nn.Module):
        def __init__(self):
            super().__init__()
            self.a, self.b = nn.Embedding(5, 2, sparse=True), nn.Embedding(5, 2, sparse=True)

        def forward(self, x, step):
            first = self.a(x[:, 0])
            if step == 2:
                x.numpy()[:, 1] = 4
            return first, self.b(x[:, 1].clamp(0, 4))

    model = Changing()
    rows = model.b.weight.detach().clone()
    with connect(model, steps=7, learning_rate=0.1, **job) as run:
        for step in run.steps():
            x = torch.tensor([[0, 1], [3, {4: -1, 6: 2**62}.get(step, 2)]])
            first, second = model(x, step)
            assert torch.equal(second, rows[x[:, 1].clamp(0, 4)])
            first.sum().backward()
            run.push()


def test_several_backward_passes_through_one_lookup_add_up(job):
    model = nn.Embedding(3, 1, sparse=True, _weight=torch.zeros(3, 1))
    with connect(model, steps=1, learning_rate=1.0, **job) as run:
        for _ in run.steps():
            rows = model(torch.tensor([2, 2, 0]))
            torch.autograd.grad(100 * rows.sum(), rows)
            rows.sum().backward()
            (10 * rows[0]).backward()
            run.push()
    assert model.weight.ravel().tolist() == [-1, 0, -12]


def test_weight_decay_leaves_the_padding_row_alone(job):
    model = nn.Embedding(2, 1, padding_idx=0, sparse=True, _weight=torch.ones(2, 1))
    with connect(model, steps=1, learning_rate=0.25, weight_decay=1.0, **job) as run:
        for _ in run.steps():
            model(torch.tensor([0, 1])).sum().backward()
            run.push()
    assert model.weight.ravel().tolist() == [1, 0.5]


@dataclass
class Batch:
    features: torch.Tensor
    names: list[str]


def test_one_pull_serves_two_calls_of_the_model_and_ids_among_floats_in_a_dataclass(job, pulls):
    model = Model("columns")
    rows = torch.cat([ids_of(0), ids_of(3), torch.full((1, 3), 7)], 0).float().repeat(1, 2)
    rows[:, 3:] = rows[:, 3:].flip(0)
    loader = DataLoader(rows, 13, collate_fn=lambda each: Batch(torch.stack(each), ["a"] * len(each)))
    counts = []
    with connect(model, loader, epochs=1, learning_rate=0.01, **job) as run:
        for _ in run.epochs():
            for batch in run.batches():
                pulls.clear()
                (model(batch.features[:, :3].long()) - model(batch.features[:, 3:].long())).backward()
                counts.append(len(pulls))
                run.push()
    assert counts == [4, 1, 1, 1, 1]


@pytest.mark.parametrize("is_in_step", [False, True])
def test_a_batch_of_validation_needs_one_pull_and_sees_the_latest_rows(job, pulls, is_in_step):
    model = nn.ModuleDict({"inner": Model("two widths")})
    plain = Model("two widths")
    counts = []

    def validate():
        plain.load_state_dict(model["inner"].state_dict())
        for number in range(3):
            pulls.clear()
            with torch.no_grad():
                assert model["inner"](ids_of(number)) == plain(ids_of(number))
            counts.append(len(pulls))

    with connect(model, steps=3, learning_rate=0.1, **job) as run:
        for step in run.steps():
            if is_in_step and step < 2:
                validate()
            model["inner"](ids_of(step)).backward()
            run.push()
            if not is_in_step and step < 2:
                validate()
    assert counts == [3, 1, 1, 1, 1, 1]


@pytest.mark.parametrize("has_gradient", [True, False])
def test_the_columns_of_a_matrix_share_a_pull_without_a_batch_or_a_call_of_the_model(job, pulls, has_gradient):
    model = nn.ModuleList(nn.Embedding(20, 2, sparse=True) for _ in range(3))
    weights = [each.weight.detach().clone() for each in model]
    counts = []
    with connect(model, steps=3, learning_rate=0.1, **job) as run:
        for step in run.steps():
            for number in range(1 if has_gradient else 2):
                pulls.clear()
                ids = ids_of(2 * step + number) * 7 % 20
                with torch.set_grad_enabled(has_gradient):
                    for column, layer in enumerate(model):
                        assert torch.equal(layer(ids[:, column]), weights[column][ids[:, column]])
                counts.append(len(pulls))
            run.push(samples=0)
    assert counts == ([3, 1, 1] if has_gradient else [3, 1, 1, 1, 1, 1])


def test_prefetched_rows_serve_any_part_of_their_ids_until_the_push(job, pulls):
    model = nn.Embedding(4, 1, sparse=True, _weight=torch.arange(4.0)[:, None])
    seen = []
    with connect(model, steps=2, learning_rate=1.0, **job) as run:
        for _ in run.steps():
            pulls.clear()
            run.prefetch({model: torch.tensor([[3, 1], [1, 99]])})
            (model(torch.tensor([1, 1])).sum() + model(torch.tensor([3])).sum()).backward()
            assert len(pulls) == 1
            seen.append(model(torch.tensor([1, 2])).ravel().tolist())
            run.push()
            seen.append(model(torch.tensor([1, 3])).ravel().tolist())
    assert seen == [[1, 2], [-1, 2], [-1, 2], [-3, 1]]


def test_huge_tables_keep_their_rows_apart(job):
    size = 2**60
    model = nn.ModuleList(nn.Embedding(size, 1, padding_idx=1, sparse=True, device="meta") for _ in range(9))
    ids = torch.tensor([size - 1, 0, size - 1, 1])
    for layer in model:
        layer.initial_std = 0
    with connect(model, steps=1, learning_rate=1.0, **job) as run:
        for _ in run.steps():
            run.prefetch(dict.fromkeys(model, ids))
            sum(number * layer(ids).sum() for number, layer in enumerate(model)).backward()
            run.push()
    theta = ps.read(job["address"], job["name"])
    for number in range(9):
        assert theta[f"{number}.weight.keys"].tolist() == [0, size - 1]
        assert theta[f"{number}.weight.rows"].ravel().tolist() == [-number, -2 * number]


def test_expected_outputs_are_aligned_like_new_tensors(job):
    model = nn.ModuleList(nn.Embedding(20, 3, sparse=True) for _ in range(3))
    with connect(model, DataLoader(ids_of(0), 7), epochs=1, learning_rate=0.1, **job) as run:
        for _ in run.epochs():
            for ids in run.batches():
                outputs = [layer(each) for layer, each in zip(model, ids.T, strict=True)]
                assert [each.data_ptr() % 64 for each in outputs] == [0, 0, 0]
                sum(outputs).sum().backward()
                run.push()


def test_a_table_that_is_no_longer_looked_up_is_no_longer_pulled(job, pulls):
    model = nn.ModuleList(nn.Embedding(20, 2, sparse=True) for _ in range(2))
    with connect(model, DataLoader(ids_of(0), 8), epochs=1, learning_rate=0.1, **job) as run:
        for _ in run.epochs():
            for ids in run.batches():
                sum(layer(ids) for layer in model[: 1 if run.step else 2]).sum().backward()
                last = pulls[-1]
                run.push()
    assert last == ["0.weight"]


def test_hooks_probes_and_reused_gradients_concern_only_their_own_lookup(job):
    model = nn.ModuleList(nn.Embedding(1, 1, sparse=True, _weight=torch.zeros(1, 1)) for _ in range(2))
    with connect(model, DataLoader(torch.zeros(3, dtype=torch.int64)), epochs=1, learning_rate=1.0, **job) as run:
        for _ in run.epochs():
            for ids in run.batches():
                first, second = (layer(ids) for layer in model)
                (100 * (first + second)).backward(inputs=[first])
                first.register_hook(lambda gradient: 2 * gradient)
                second.backward(reused := torch.ones(1, 1))
                reused.zero_()
                first.sum().backward()
                run.push()
    assert [layer.weight.item() for layer in model] == [-6, -3]


def test_accumulating_over_pieces_keeps_neither_their_inputs_nor_the_gradients_of_their_outputs(job):
    class Scaled(nn.Module):
        def __init__(self):
            super().__init__()
            self.rows = nn.Embedding(2, 64, sparse=True, _weight=torch.zeros(2, 64))

        def forward(self, ids, scale):
            return self.rows(ids).sum() * scale

    def large_tensors():
        return sum(type(each) is torch.Tensor and each.shape == (1024, 64) for each in gc.get_objects())

    model = Scaled()
    scales = weakref.WeakSet()
    with connect(model, steps=2, learning_rate=1.0, **job) as run:
        for _ in run.steps():
            for _ in range(8):
                scales.add(scale := torch.tensor(0.5))
                loss = model(torch.arange(1024) % 2, scale)
                loss.backward(retain_graph=True)
                loss.backward()
            assert (len(scales), large_tensors()) == (1, 1)
            run.push()
    assert model.rows.weight.unique().tolist() == [-2 * 8 * 512]


@dataclass
class Node:
    links: list


def test_arguments_that_cannot_be_searched_and_scripted_parts_are_left_alone(job):
    class Unusual(nn.Module):
        def __init__(self):
            super().__init__()
            self.rows = nn.Embedding(20, 1, sparse=True, dtype=torch.float16, _weight=torch.ones(20, 1).half())

        def forward(self, values, ids, _graph):
            return self.rows(ids + 1).sum() * values.sum()

    with warnings.catch_warnings(action="ignore"):
        model = nn.ModuleDict({"own": Unusual(), "scripted": torch.jit.script(nn.Identity())})
    node = Node([])
    node.links += [node, node]
    ids = torch.tensor([0, 1])
    with connect(model, steps=1, learning_rate=0.25, **job) as run, torch.autocast("cpu"):
        for _ in run.steps():
            with torch.no_grad():
                assert torch.vmap(lambda each: model["own"](each, ids, node))(torch.ones(3, 2)).tolist() == [4, 4, 4]
            for _ in range(2):
                model["own"](torch.ones(()), ids, node).backward()
            run.push()
    assert model["own"].rows.weight.ravel()[:4].tolist() == [1, 0.5, 0.5, 1]


def test_after_the_job_lookups_need_not_fit_in_one_read(job, monkeypatch):
    for module in "arrays", "connection":
        monkeypatch.setattr(f"paramserver.pull_push.{module}.MAX_SELECTED_KEYS", 3)
    model = nn.ModuleList(nn.Embedding(20, 2, sparse=True, device="meta") for _ in range(2))
    with connect(model, steps=1, learning_rate=0.1, **job) as run:
        for _ in run.steps():
            run.push(samples=0)
        with torch.no_grad():
            batches = [torch.arange(8).view(4, 2).clone() for _ in range(2)]
            rows = [[layer(ids[:, column]).tolist() for column, layer in enumerate(model)] for ids in batches]
    assert rows[0] == rows[1]
