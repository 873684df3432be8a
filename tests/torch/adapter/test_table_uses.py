"""What a loop does to a table or its gradient has PyTorch's effect, or is refused with advice that works."""

from __future__ import annotations

import copy
import weakref
from collections.abc import Callable
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn import functional  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.pull_push.connection import Connection  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from tests.support.processes.cluster import Cluster  # noqa: E402
from tests.support.processes.servers import Servers  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, largest_difference  # noqa: E402

STEPS, RATE = 6, 0.1
IDS = torch.tensor([1, 4, 4, 9])


class Towers(nn.Module):  # type: ignore[misc]
    def __init__(self, sparse: bool = True, device: str = "cpu") -> None:
        super().__init__()
        self.users = nn.Embedding(20, 3, sparse=sparse, device=device)
        self.items = nn.Embedding(12, 3, sparse=sparse, device=device)
        self.head = nn.Linear(3, 1)
        self.double()

    def forward(self, step: int) -> Any:
        return (self.head(self.users(IDS + step) * self.items((IDS + step) % 12)) - 1).square().mean()

    def rank(self) -> Any:
        return self.users(IDS) @ self.items.weight.T


def scope_of(model: Any, before: str) -> dict[str, Any]:
    scope = {"torch": torch, "nn": nn, "F": functional, "copy": copy, "IDS": IDS, "model": model, "seen": []}
    scope["kept"] = model.items.weight
    exec(before, scope)
    return scope


def plain_loop(model: Any, body: str, between: str = "", before: str = "") -> list[Any]:
    """Run statements in each step and after it, and return what they have added to `seen`."""
    scope, optimizer = scope_of(model, before), torch.optim.SGD(model.parameters(), RATE)
    for scope["step"] in range(STEPS):
        exec(body, scope)
        optimizer.step()
        optimizer.zero_grad()
        exec(between, scope)
    return scope["seen"]


def served_loop(job: dict[str, Any], model: Any, body: str, between: str = "", before: str = "") -> list[Any]:
    scope = scope_of(model, before)
    with connect(model, steps=STEPS, learning_rate=RATE, **job) as run:
        for scope["step"] in run.steps():
            exec(body, scope)
            run.push()
            exec(between, scope)
    return scope["seen"]


def assert_same(job: dict[str, Any], model: Any, *statements: str) -> None:
    plain = copy.deepcopy(model)
    torch.testing.assert_close(served_loop(job, model, *statements), plain_loop(plain, *statements), rtol=0, atol=1e-12)
    assert largest_difference(model.state_dict(), plain.state_dict()) < 1e-12
    for own, expected in zip(model.parameters(), plain.parameters(), strict=True):
        assert (type(own), own.requires_grad) == (nn.Parameter, expected.requires_grad)


TRAIN = "model(step).backward()"
READS = """
w = model.items.weight
seen += [model.rank(), model.users(IDS) @ w.t(), F.linear(model.users(IDS), w), F.normalize(w), w.norm(), 2 * w - w]
seen += [w[IDS], w.clone(), w.detach().clone(), w.data.clone(), w.detach().cpu().numpy().copy(), w.float(), len(w)]
seen += [torch.cat([w, model.users.weight]), torch.cdist(w, w), torch.empty(12, 3).copy_(w), [row.sum() for row in w]]
seen += [w == 0, kept != 0, kept.sum(), kept @ kept.T, kept[2] + 1, torch.mean(kept)]
seen += [F.embedding(IDS, kept), len(kept), kept.shape]
seen += [sum(p.numel() for p in model.parameters() if p.requires_grad), [p.norm() for p in model.parameters()]]
"""


def under(context: str, statements: str) -> str:
    return f"with {context}:" + statements.replace("\n", "\n    ")


@pytest.mark.parametrize(
    ("body", "between"),
    [
        (TRAIN, under("torch.no_grad()", READS + "seen.append(w.cpu().numpy().copy())")),
        (TRAIN, under("torch.inference_mode()", READS)),
        (TRAIN, "model.eval()" + READS + "model.train()"),
        (READS + TRAIN, ""),
    ],
    ids=["no_grad", "inference_mode", "eval", "in a step"],
)
def test_the_whole_weight_can_be_read(job: dict[str, Any], body: str, between: str) -> None:
    assert_same(job, Towers(), body, between)


@pytest.mark.parametrize(
    "body",
    [
        f"model.items.weight.requires_grad = step in (0, 3); {TRAIN}",
        f"model.users.requires_grad_(step % 2 == 0); {TRAIN}",
        f"kept.requires_grad_(step > 2); {TRAIN}; seen.append(kept.grad is None)",
        f"[p.requires_grad_(step != 2) for name, p in model.named_parameters() if 'head' not in name]; {TRAIN}",
        "kept.requires_grad = True; loss = model(step); kept.requires_grad = step < 3; loss.backward()",
        f"kept.requires_grad = True; {TRAIN}; kept.requires_grad = False",
        "model.items.requires_grad_(False); (model(step) + model.rank().square().mean()).backward()",
        f"{TRAIN}; model.items.zero_grad()",
        f"{TRAIN}; model.items.weight.grad = None; model(step + 1).backward()",
        f"{TRAIN}; model.users.zero_grad(set_to_none=False); model(step + 1).backward()",
        f"{TRAIN}; model.users.zero_grad(set_to_none=False)",
        "loss = model(step); loss.backward(retain_graph=True); model.users.zero_grad(); loss.backward()",
        "loss = model(step); model.zero_grad(); loss.backward()",
        f"{TRAIN}; seen.append(kept.grad.to_dense()); {TRAIN}; seen.append(model.items.weight.grad.coalesce().norm())",
        "(model(step) + F.embedding(IDS, kept, sparse=True).sum()).backward()",
        "(model(step) + model.users(IDS).mul(model.items.weight.detach().mean(0)).sum()).backward()",
        f"model.to('cpu').double().cpu(); {TRAIN}",
    ],
)
def test_freezing_clearing_and_reading_gradients_work_as_in_pytorch(job: dict[str, Any], body: str) -> None:
    assert_same(job, Towers(), body)


PENALTY = "(model(step) + 0.1 * sum(p.square().sum() for p in model.parameters())).backward()"
IDENTITY = """
class Identity(torch.autograd.Function):
    forward = staticmethod(lambda _, x: x.clone())
    backward = staticmethod(lambda _, gradient: gradient)
"""


@pytest.mark.parametrize(
    ("body", "before"),
    [
        (PENALTY, ""),
        ("(model(step) + kept.norm()).backward()", ""),
        ("F.cross_entropy(model.rank(), IDS).add(model(step)).backward()", ""),
        ("(model(step) + model.items.weight[IDS].sum()).backward()", ""),
        ("(model(step) + transposed.sum()).backward()", "transposed = kept.T"),
        ("(model(step) + Identity.apply(model.items.weight).sum()).backward()", IDENTITY),
        ("(model(step) + Identity.apply(kept).sum()).backward()", IDENTITY),
        ("model(step).backward(inputs=[*model.parameters()])", ""),
        (f"seen += torch.autograd.grad(model(step), kept); {TRAIN}", ""),
    ],
)
def test_a_gradient_of_the_whole_weight_needs_sparse_false(job: dict[str, Any], body: str, before: str) -> None:
    with pytest.raises(ps.ModelError, match="set sparse=False"):
        served_loop(job, Towers(), body, "", before)
    with ps.Client(job["address"]) as client:
        assert client.status().version == 0
        client.stop()
    assert_same(job | {"name": job["name"] + "-dense"}, Towers(sparse=False), body, "", before)


@pytest.mark.parametrize(
    ("between", "before"),
    [
        ("model.items.weight.data = F.normalize(model.items.weight.data)", ""),
        ("model.items.weight.data.clamp_(-1, 1)", ""),
        ("model.items.weight.data[0] = 0", ""),
        ("model.items.weight.data /= 2", ""),
        ("with torch.no_grad(): model.items.weight[0] = 0", ""),
        ("with torch.no_grad(): kept *= 2", ""),
        ("with torch.no_grad(): torch.mul(kept, 2, out=kept)", ""),
        ("with torch.no_grad(): torch._foreach_mul_([kept], 2)", ""),
        ("with torch.inference_mode(): model.items.weight.T[0].zero_()", ""),
        ("nn.init.normal_(model.items.weight)", ""),
        ("model.items.reset_parameters()", ""),
        ("model.items.weight.detach().numpy()[0] = 0", ""),
        ("kept.detach().data.zero_()", ""),
        ("view = kept.data if step == 0 else view.zero_()", ""),
        ("view.zero_()", "view = kept.detach()"),
        ("F.embedding(IDS, kept, max_norm=1.0)", ""),
    ],
)
def test_an_edit_is_refused_before_another_step_counts(job: dict[str, Any], between: str, before: str) -> None:
    with pytest.raises(ps.ModelError, match=r"has changed items\.weight") as refusal:
        served_loop(job, Towers(), TRAIN, between, before)
    assert "sparse=False" not in str(refusal.value)
    with ps.Client(job["address"]) as client:
        assert client.status().version <= (2 if "step" in between else 1)


def test_an_edit_after_the_last_push_of_a_loop_that_ends_early_is_refused(job: dict[str, Any]) -> None:
    model = Towers()
    with pytest.raises(ps.ModelError, match="has changed"), connect(model, steps=2, **job):
        model.items.weight.detach().zero_()
    assert model.items.weight.any()


@pytest.mark.parametrize(
    ("body", "before", "message"),
    [
        (f"kept.register_hook(print); {TRAIN}", "", "register the hook on the rows"),
        (TRAIN, "kept.register_hook(print)", "register the hook on the rows"),
        (f"{TRAIN}; nn.utils.clip_grad_norm_(model.parameters(), 1)", "", "pass clip_norm"),
        (f"{TRAIN}; kept.grad.mul_(2)", "", "register a hook on the rows"),
        (f"{TRAIN}; kept.grad._values().data.mul_(2)", "", "register a hook on the rows"),
        (f"{TRAIN}; kept.grad = 2 * kept.grad", "", "register a hook on the rows"),
        ("model.half()", "", "convert the model before connect"),
        (f"model.items = nn.Embedding(12, 3).double(); {TRAIN}", "", r"has replaced items\.weight"),
        ("copy.deepcopy(kept)", "", "cannot be copied"),
    ],
)
def test_other_uses_are_refused(job: dict[str, Any], body: str, before: str, message: str) -> None:
    with pytest.raises(ps.ModelError, match=message):
        served_loop(job, Towers(), body, "", before)


def test_a_hook_on_the_rows_equals_one_on_the_weight(job: dict[str, Any]) -> None:
    model = Towers()
    plain = copy.deepcopy(model)
    plain_loop(plain, TRAIN, before="kept.register_hook(lambda gradient: 3 * gradient)")
    hook = "model.items.register_forward_hook(lambda _, __, rows: rows.register_hook(lambda each: 3 * each) and None)"
    served_loop(job, model, TRAIN, before=hook)
    assert largest_difference(model.state_dict(), plain.state_dict()) < 1e-12


def test_clip_norm_equals_the_clipping_of_dense_embeddings(job: dict[str, Any]) -> None:
    model, plain = Towers(), Towers(sparse=False)
    plain.load_state_dict(model.state_dict())
    plain_loop(plain, f"{TRAIN}; nn.utils.clip_grad_norm_(model.parameters(), 0.5)")
    served_loop(job | {"clip_norm": 0.5}, model, TRAIN)
    assert largest_difference(model.state_dict(), plain.state_dict()) < 1e-6


def test_the_output_of_a_lookup_can_be_normalised(job: dict[str, Any]) -> None:
    hook = "model.items.register_forward_hook(lambda _, __, rows: F.normalize(rows, dim=-1))"
    assert_same(job, Towers(), TRAIN, "", hook)


def test_a_table_on_the_meta_device_is_ranked_by_a_lookup(job: dict[str, Any]) -> None:
    model, plain, everything = Towers(device="meta"), Towers(), torch.arange(20)
    with connect(model, steps=STEPS, learning_rate=RATE, **job) as run:
        first = {"users.weight": model.users(everything), "items.weight": model.items(everything[:12])}
        plain.load_state_dict(first | model.head.state_dict(prefix="head."))
        for step in run.steps():
            model.items.requires_grad_(step != 2)
            model.to("cpu")(step).backward()
            run.push()
        for use in model.rank, lambda: model.items.weight.data:
            with pytest.raises(ps.ModelError, match=r"call the embedding to get rows, as in items\(ids\)"):
                use()
        scores = model.users(IDS) @ model.items(everything[:12]).T
    plain_loop(plain, f"model.items.requires_grad_(step != 2); {TRAIN}")
    torch.testing.assert_close(scores, plain.rank())


def test_a_mean_that_the_servers_cannot_draw_is_added_to_the_lookups(job: dict[str, Any]) -> None:
    model, plain = Towers(device="meta"), Towers()
    plain.head.load_state_dict(model.head.state_dict())
    ones = "nn.init.ones_(kept); nn.init.ones_(model.users.weight)"
    with pytest.raises(ps.ModelError, match="initial_std, and add any mean"):
        served_loop(job, model, TRAIN, before=ones)
    for layer in model.users, model.items:
        layer.initial_std = 0
        layer.register_forward_hook(lambda _, __, rows: rows + 1)
    body = f"seen.append(model(step).item()); {TRAIN}"
    assert served_loop(job, model, body) == pytest.approx(plain_loop(plain, body, before=ones), rel=1e-9)


def test_the_rows_are_fetched_once_for_a_version_and_freed_at_the_next_step(
    job: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    model, pulls, storage = Towers(), [], lambda: None
    pull: Callable[..., Any] = Connection._pull_bundles
    monkeypatch.setattr(Connection, "_pull_bundles", lambda *arguments: pulls.append(1) or pull(*arguments))
    with connect(model, steps=3, **job) as run:
        for step in run.steps():
            assert storage() is None
            model(step).backward()
            run.push()
            pulls.clear()
            for _ in range(4):
                storage = weakref.ref(model.items.weight.T.untyped_storage())
            assert len(pulls) == (step < 2)


def test_frozen_tables_can_be_listed_and_restored(job: dict[str, Any]) -> None:
    model = Towers()
    with connect(model, steps=1, **job) as run:
        model.users.requires_grad_(False)
        assert run._tables.frozen() == {"users.weight"}
        run._tables.freeze(["items.weight", "head.bias"])
        assert not model.items(IDS).requires_grad
    assert [each.requires_grad for each in model.parameters()] == [True, False, True, True]


def frozen_and_ranked(job: dict[str, Any]) -> float:
    model = Towers()
    plain, body = copy.deepcopy(model), f"model.items.requires_grad_(step % 3 > 0); {TRAIN}"
    ranking = "with torch.no_grad(): seen.append({})"
    expected = plain_loop(plain, body, ranking.format("model.rank()"))
    compiled = "compiled = torch.compile(model.rank, backend='eager')"
    seen = served_loop(job, model, body, ranking.format("compiled()"), compiled)
    return float((torch.stack(seen) - torch.stack(expected)).abs().max())


@pytest.mark.long
def test_two_ranks_freeze_and_rank_a_table_on_two_servers(cluster: Cluster) -> None:
    assert max(Ranks(cluster, Servers(cluster, 2).addresses, frozen_and_ranked, 2).results()) < 1e-12
