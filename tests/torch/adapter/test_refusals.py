"""What would silently train something else is refused, or gets a warning."""

from __future__ import annotations

import copy
import io
import random
from collections.abc import Callable
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.utils.data import ChainDataset, DataLoader, DistributedSampler  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from tests.support.workloads.recommender import Recommender, ratings, train  # noqa: E402

IDS = torch.ones(4, 5).long()

#: Each loop body is a list of these actions.
ACTIONS: dict[str, Callable[[Any, Any], object]] = {
    "backward": lambda _, model: model(IDS).mean().backward(),
    "push": lambda run, _: run.push(),
    "step": lambda _, model: torch.optim.SGD(model.parameters()).step(),
    "zero_grad": lambda _, model: model.zero_grad(),
    "clamp": lambda _, model: model.head[0].weight.detach().clamp_(-0.1, 0.1),
    "freeze": lambda _, model: model.head[0].bias.requires_grad_(False),
    "count": lambda _, model: model.count.add_(1),
    "replace": lambda _, model: setattr(model, "count", model.count + 1),
    "penalty": lambda _, model: model.users.weight.norm().backward(),
    "decay": lambda _, model: sum(each.square().sum() for each in model.parameters()).backward(),
    "replace_table": lambda _, model: setattr(model.users, "weight", nn.Parameter(torch.zeros(50, 4))),
    "clamp_table": lambda _, model: next(model.users.parameters()).detach().clamp_(-0.1, 0.1),
    "weigh": lambda run, _: run.push(samples=torch.tensor(2.5)),
    "deepcopy": lambda _, model: copy.deepcopy(model),
    "pickle": lambda _, model: torch.save(model, io.BytesIO()),
    "load": lambda _, model: model.load_state_dict(model.state_dict()),
    "prefetch": lambda run, _: run.prefetch({"users": IDS}),
}


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ("backward push step", "steps its own SGD"),
        ("backward step push", "steps its own SGD"),
        ("backward", "step 0 was not pushed"),
        ("backward push push", "no step to push"),
        ("push", "no parameter has a gradient"),
        ("backward zero_grad push", "no parameter has a gradient"),
        ("backward push clamp", r"has changed head\.0\.weight"),
        ("backward push freeze", r"unfreezes head\.0\.bias after run\.push"),
        ("count backward push", "has changed count"),
        ("replace backward push", "has changed count"),
        ("penalty", r"uses users\.weight in its loss"),
        ("backward decay push", r"uses \w+\.weight in its loss"),
        ("replace_table backward push", r"has replaced users\.weight"),
        ("clamp_table backward push", r"has changed users\.weight"),
        ("backward weigh", r"round\(1000"),
        ("deepcopy", "cannot be copied"),
        ("pickle", "cannot be copied or pickled"),
        ("load", "load_state_dict before connect"),
        ("prefetch", "needs the layer itself"),
    ],
)
def test_a_loop_is_refused_and_the_model_is_whole_afterwards(job: dict[str, Any], body: str, message: str) -> None:
    model = Recommender()
    model.register_buffer("count", torch.tensor(0))
    names = [*model.state_dict()]
    with pytest.raises(ps.RequestError, match=message), connect(model, steps=2, **job) as run:  # noqa: PT012
        for _ in run.steps():
            for action in body.split():
                ACTIONS[action](run, model)
    assert [*copy.deepcopy(model).state_dict()] == names
    ACTIONS["step"](None, model)


def tied() -> Any:
    model = nn.Sequential(nn.Embedding(9, 3, sparse=True), nn.Linear(3, 9))
    model[1].weight = model[0].weight
    return model


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model": tied()}, "tied to another kind of layer"),
        ({"model": nn.Embedding(9, 3, sparse=True, max_norm=1.0)}, "max_norm"),
        ({"model": nn.LazyLinear(3)}, "no shape yet"),
        ({"model": nn.Linear(3, 1, device="meta")}, 'on the device "meta"'),
        ({"model": nn.Linear(3, 1, dtype=torch.complex64)}, "complex"),
        ({"model": [nn.Linear(3, 1)]}, "nn.ModuleDict"),
        ({"model": Recommender(), "table_max_rows": 10}, "table_max_rows cannot be combined with users.weight"),
        ({"loader": DataLoader(ChainDataset([]))}, "IterableDataset"),
        ({"loader": DataLoader(IDS, None)}, "batch_size=None"),
        ({"loader": DataLoader(IDS, sampler=DistributedSampler(IDS, 2, 0))}, "DistributedSampler"),
        ({"loader": DataLoader(IDS, 5, drop_last=True)}, "no batches"),
        ({"loader": [IDS]}, "not a plain DataLoader"),
        ({"loader": None}, "epochs needs a loader"),
        ({"epochs": None}, "epochs is None"),
        ({"steps": 5}, "steps cannot be combined"),
        ({"rank": None}, "rank=None cannot be combined"),
        ({"optimizer": torch.optim.Adam}, "the server has the optimizer"),
        ({"averaged": ["teacher.*"]}, "no dense parameter or buffer matches"),
        ({"averaged": "bias"}, "must be a list"),
        ({"init": {"gone": 1.0}}, "init has 'gone', which this model does not train"),
        ({"dtype": "float64"}, "convert the model"),
    ],
)
def test_an_argument_is_refused_before_a_job_exists(job: dict[str, Any], changes: dict[str, Any], message: str) -> None:
    arguments = {"model": nn.Linear(3, 1), "loader": DataLoader(IDS), "epochs": 1} | job | changes
    with pytest.raises(ps.RequestError, match=message), connect(**arguments):
        pass
    with ps.Client(job["address"]) as client:
        assert client.status().name != job["name"]


def test_an_epoch_needs_one_complete_loop_over_its_batches(job: dict[str, Any]) -> None:
    with connect(Recommender(), ratings(), epochs=2, **job) as run:
        with pytest.raises(ps.RequestError, match="once in each pass"):
            next(run.batches())
        with pytest.raises(ps.RequestError, match="epoch 0 has batches left"):
            list(run.epochs())


@pytest.mark.parametrize(
    ("seed", "rows", "message"), [(1, 8, "torch.manual_seed in the fingerprint is 1, not 0"), (0, 7, "is 7, not 8")]
)
def test_a_rank_with_another_seed_or_length_is_refused(job: dict[str, Any], seed: int, rows: int, message: str) -> None:
    job["workers"] = 2
    with connect(nn.Linear(3, 1), DataLoader(torch.zeros(8, 3), 4), epochs=1, **job):
        torch.manual_seed(seed)
        other = connect(nn.Linear(3, 1), DataLoader(torch.zeros(rows, 3), 4), epochs=1, **job | {"rank": 1})
        with pytest.raises(ps.RequestError, match=message), other:
            pass


def test_a_loop_without_a_seed_is_told_what_to_do_before_and_after_its_restart(
    job: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    torch.manual_seed(first := 2**63 + 5)
    with pytest.raises(KeyboardInterrupt), connect(nn.Linear(3, 1), steps=5, **job):
        raise KeyboardInterrupt
    assert "call torch.manual_seed(0) before" in caplog.text
    torch.manual_seed(2**62)
    advice = f"call torch.manual_seed with a fixed number.*manual_seed.*not {first}"
    with pytest.raises(ps.RequestError, match=advice), connect(nn.Linear(3, 1), steps=5, **job):
        pass


def test_validation_in_training_mode_gets_a_warning(job: dict[str, Any], caplog: pytest.LogCaptureFixture) -> None:
    model = Recommender(is_noisy=True)
    with connect(model, ratings(), epochs=1, **job) as run:
        model(IDS)
        train(run, model)
    assert [each.getMessage().count("Call model.eval()") for each in caplog.records] == [1]


@pytest.mark.filterwarnings("ignore:.*torch.jit.script.*")
def test_a_sparse_embedding_that_is_not_a_table_gets_one_warning(
    job: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    model = torch.jit.script(nn.Embedding(9, 3, sparse=True))
    with connect(model, steps=3, **job) as run:
        for _ in run.steps():
            model(IDS).sum().backward()
            run.push()
    assert ["is not a table" in each.getMessage() for each in caplog.records] == [True]


class ShufflesInPlace:
    def __init__(self) -> None:
        self.batches = [[row, row + 1] for row in range(0, 20, 2)]

    def __len__(self) -> int:
        return len(self.batches)

    def __iter__(self) -> Any:
        random.shuffle(self.batches)
        return iter(self.batches)


@pytest.mark.parametrize(
    ("options", "settings", "warning"),
    [
        ({"batch_sampler": ShufflesInPlace()}, {}, "another order for the same seed"),
        ({"batch_size": 16}, {"schedule": "piecewise", "points": [(0, 1), (20, 0)]}, "only 10 steps, 5 in each epoch"),
    ],
)
def test_a_sampler_with_a_state_and_a_schedule_that_never_ends_get_one_warning(
    job: dict[str, Any], caplog: pytest.LogCaptureFixture, options: Any, settings: Any, warning: str
) -> None:
    model = Recommender()
    with connect(model, DataLoader(ratings().dataset, **options), epochs=2, **settings, **job) as run:
        train(run, model)
    assert [warning in each.getMessage() for each in caplog.records] == [True]


def test_buffers_that_theta_cannot_hold_stay_as_they_are(job: dict[str, Any]) -> None:
    model = nn.Linear(3, 1)
    buffers = {
        "graph": torch.eye(3).to_sparse(),
        "mask": torch.tensor([0, -torch.inf]),
        "expanded": torch.ones(1).expand(3),
        "time": torch.tensor(1.7e9 + 33, dtype=torch.float64),
    }
    for name, values in buffers.items():
        model.register_buffer(name, values)
    with connect(model, steps=2, **job) as run:
        for _ in run.steps():
            model(model.graph @ torch.ones(3, 3)).sum().backward()
            run.push()
    assert model.time.item() == 1.7e9 + 33
    assert [*ps.read(job["address"], job["name"])] == ["weight", "bias"]
