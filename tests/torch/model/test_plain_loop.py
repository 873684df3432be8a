"""A module trains as in a plain PyTorch loop, or `train` refuses it with a reason."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")
from torch import nn  # noqa: E402
from torch.utils.data import ChainDataset, DataLoader, Subset, TensorDataset  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import load  # noqa: E402

torch.manual_seed(0)
X = torch.randn(60, 5)
Y = (X[:, 0] > 0).long()
LOSS = nn.CrossEntropyLoss()
#: Steps with all examples at once.
FULL_BATCH: dict[str, Any] = {"steps": 20, "batch_size": 0, "shards": 1, "workers": 0, "optimizer": "SGD", "lr": 0.1}


def net(seed: int = 1) -> Any:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(5, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))


def plain_loop(
    module: Any, loss: Callable[..., Any] = LOSS, x: Any = X, prepare: Callable[[Any], Any] = nn.Module.train
) -> Any:
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    for _ in range(20):
        prepare(module)
        optimizer.zero_grad()
        loss(module(x), Y).backward()
        optimizer.step()
    return module


def assert_same(ours: Any, theirs: Any) -> None:
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, msg=lambda text, name=name: f"{name}: {text}")


@pytest.mark.parametrize("workers", [0, 1])
def test_the_loss_can_use_the_module(workers: int) -> None:
    def with_penalty(module: Any) -> Any:
        return lambda output, target: LOSS(output, target) + 0.05 * sum(p.pow(2).sum() for p in module.parameters())

    ours, theirs = net(), net()
    ps.train(ours, (X, Y), loss=with_penalty(ours), **FULL_BATCH | {"workers": workers})
    assert_same(ours, plain_loop(theirs, with_penalty(theirs)))


def test_submodules_in_evaluation_mode_stay_in_it() -> None:
    def prepare(module: Any) -> None:
        module.train()
        module[1].eval()

    ours = net()
    prepare(ours)
    ps.train(ours, (X, Y), loss=LOSS, **FULL_BATCH)
    assert_same(ours, plain_loop(net(), prepare=prepare))
    assert ours.training
    assert not ours[1].training


def test_a_module_in_evaluation_mode_is_trained_in_training_mode() -> None:
    ours = net().eval()
    ps.train(ours, (X, Y), loss=LOSS, **FULL_BATCH)
    assert_same(ours, plain_loop(net()))


def test_hooks_of_parameters_are_called_or_refused() -> None:
    module = net()
    before = module[0].weight.detach().clone()
    module[0].weight.register_hook(lambda gradient: gradient * torch.tensor([1.0, 1, 0, 0, 0]))
    ps.train(module, (X, Y), loss=LOSS, **FULL_BATCH)
    changed = (module[0].weight.detach() != before).any(dim=0)
    assert changed.tolist() == [True, True, False, False, False]
    with pytest.raises(ps.ModelError, match=r"0\.weight has a hook, which worker processes would not have"):
        ps.train(module, (X, Y), loss=LOSS, **FULL_BATCH | {"workers": 1})


def test_a_custom_subset_class_can_change_its_examples() -> None:
    class Scaled(Subset):
        def __getitem__(self, number: int) -> Any:
            x, y = super().__getitem__(number)
            return 3 * x, y

        def __getitems__(self, numbers: list[int]) -> Any:
            return [self[number] for number in numbers]

    ours = net()
    ps.train(ours, Scaled(TensorDataset(X, Y), range(60)), loss=LOSS, **FULL_BATCH)
    assert_same(ours, plain_loop(net(), x=3 * X))


def test_a_failed_training_leaves_the_module_as_it_was() -> None:
    module = net()
    before = copy.deepcopy(module.state_dict())
    with pytest.raises(ps.JobFailed, match=r"the loss is (inf|nan)"):
        ps.train(
            module,
            (X, Y),
            loss=lambda output, target: LOSS(output, target) / (module[2].bias[0] < 0.3),
            **FULL_BATCH | {"lr": 9.0},
        )
    assert all(torch.equal(tensor, before[name]) for name, tensor in module.state_dict().items())


def test_a_result_keeps_its_module_when_the_user_trains_it_further() -> None:
    module = net()
    first = ps.train(module, (X, Y), loss=LOSS, **FULL_BATCH)
    kept = copy.deepcopy(module).eval()
    ps.train(module, (X, 1 - Y), loss=LOSS, **FULL_BATCH)
    module.requires_grad_(False)
    assert_same(load(first), kept)
    assert (first.predict(X) == kept(X).argmax(1).numpy()).all()


def test_a_warm_start_also_loads_frozen_parameters() -> None:
    earlier, new = net(1), net(2)
    result = ps.train(earlier, (X, Y), loss=LOSS, **FULL_BATCH)
    new[0].requires_grad_(False)
    ps.train(new, (X, Y), loss=LOSS, start=result, **FULL_BATCH | {"steps": 1, "lr": 1e-9})
    for name in ("0.weight", "2.weight"):
        torch.testing.assert_close(new.state_dict()[name], earlier.state_dict()[name])


def test_scores_leave_out_ignored_examples_and_weight_the_others() -> None:
    part = Y.clone()
    part[::2] = -100
    module = net()
    result = ps.train(module, (X, part), loss=LOSS, test=(X, part), **FULL_BATCH | {"steps": 300})
    known = part != -100
    assert result.metrics["test_accuracy"] == (module.eval()(X).argmax(1)[known] == part[known]).float().mean()
    many, loss = torch.randn(1000, 5), nn.CrossEntropyLoss(weight=torch.tensor([1.0, 20.0]))
    labels = (many[:, 0] > 0).long()
    labels[:500] = 0
    result = ps.train(module, (X, Y), loss=loss, test=(many, labels), **FULL_BATCH)
    assert result.metrics["test_loss"] == pytest.approx(loss(module.eval()(many), labels).item(), rel=1e-5)


def test_a_custom_score_selects_the_best_parameters() -> None:
    def share_of_ones(output: Any, _: Any) -> float:
        return (output.argmax(1) == 1).float().mean().item()

    module = net()
    how = FULL_BATCH | {"steps": 30, "validation": (X, Y), "watch": "max ones", "metrics": {"ones": share_of_ones}}
    result = ps.train(module, (X, Y), loss=LOSS, **how)
    scores = [each.scores["ones"] for each in result.validations]
    assert result.best.scores["ones"] == max(scores) == share_of_ones(module.eval()(X), Y)


def test_early_stopping_gives_the_module_its_best_parameters() -> None:
    module, how = net(), FULL_BATCH | {"steps": 1000, "early_stopping": 2}
    result = ps.train(module, (X, Y), loss=LOSS, validation=(X, 1 - Y), **how)
    assert (result.cause, result.best) == ("validation", result.validations[0])
    assert LOSS(module.eval()(X), 1 - Y).item() == pytest.approx(result.best.loss)


def test_a_loader_pads_its_examples_and_a_binary_loss_has_an_accuracy() -> None:
    def collate(examples: list[Any]) -> Any:
        words, labels = zip(*examples, strict=True)
        return nn.utils.rnn.pad_sequence(words, batch_first=True), torch.stack(labels)

    torch.manual_seed(0)
    examples = [(torch.randint(1, 9, (1 + row % 7,)), Y[row].float()) for row in range(60)]
    ours = nn.Sequential(nn.EmbeddingBag(9, 1, padding_idx=0), nn.Flatten(0))
    theirs, loss, loader = copy.deepcopy(ours), nn.BCEWithLogitsLoss(), DataLoader(examples, 60, collate_fn=collate)
    result = ps.train(ours, loader, loss=loss, test=loader, **FULL_BATCH | {"batch_size": 60, "shards": 3})
    words, _ = collate(examples)
    assert_same(ours, plain_loop(theirs, lambda output, y: loss(output, y.float()), words))
    assert result.metrics["test_accuracy"] == pytest.approx(((theirs(words) > 0) == Y).float().mean().item())


def test_a_module_with_noise_and_several_outputs_is_not_asked_for_a_denominator() -> None:
    class Autoencoder(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.encoder, self.decoder = nn.Linear(5, 3), nn.Linear(3, 5)

        def forward(self, x: Any) -> Any:
            code = self.encoder(x)
            return self.decoder(code + 0.1 * torch.randn_like(code)), code

    def loss(output: Any, x: Any) -> Any:
        return ((output[0] - x).square().sum() + 0.01 * output[1].square().sum()) / len(x)

    torch.manual_seed(0)
    result = ps.train(Autoencoder(), (X, X), loss=loss, test=(X, X), **FULL_BATCH | {"shards": 4, "steps": 100})
    # The best code of three numbers loses the two weakest principal components.
    least = torch.linalg.svdvals(X - X.mean(0))[3:].square().sum().item() / len(X)
    assert result.metrics["test_loss"] == pytest.approx(least, rel=0.25)


def test_a_double_module_is_trained_in_its_precision() -> None:
    ours, theirs = net().double(), net().double()
    ps.train(ours, (X.double(), Y), loss=LOSS, **FULL_BATCH)
    plain_loop(theirs, x=X.double())
    for name, tensor in theirs.state_dict().items():
        torch.testing.assert_close(ours.state_dict()[name], tensor, rtol=1e-9, atol=1e-12)


def test_a_module_that_needs_gradients_for_its_output_has_test_scores() -> None:
    class Slope(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(5, 1)

        def forward(self, x: Any) -> Any:
            x = x.clone().requires_grad_()
            [slope] = torch.autograd.grad(self.layer(x).tanh().sum(), x, create_graph=True)
            return slope

    result = ps.train(Slope(), (X, X), loss=nn.MSELoss(), test=(X, X), **FULL_BATCH)
    assert np.isfinite(result.metrics["test_loss"])


class Tempered(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.temperature = nn.Parameter(torch.ones(()))

    def forward(self, output: Any, target: Any) -> Any:
        return LOSS(output * self.temperature, target)


class Following(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.leader = nn.Linear(5, 2)
        self.follower = copy.deepcopy(self.leader).requires_grad_(False)

    def forward(self, x: Any) -> Any:
        with torch.no_grad():
            self.follower.weight.lerp_(self.leader.weight, 0.1)
        return self.leader(x) + self.follower(x)


@pytest.mark.parametrize(
    ("module", "loss", "x", "message"),
    [
        (net(), Tempered(), X, "the loss has the parameter 'temperature'"),
        (net(), nn.CrossEntropyLoss(reduction="sum"), X, "reduction='sum'"),
        (Following(), LOSS, X, "changes the parameter 'follower.weight'"),
        (
            nn.Sequential(nn.Embedding(9, 4, max_norm=0.5), nn.Flatten(), nn.Linear(20, 2)),
            LOSS,
            Y[:, None].expand(60, 5),
            "max_norm",
        ),
        (net(), LOSS, 1.7e9 + 10 * X.double(), "subtract their mean first"),
        (net().bfloat16(), LOSS, X, "amp=True"),
        (nn.Sequential(nn.LazyLinear(2)), LOSS, X, "call the module once with a batch"),
        (nn.Linear, LOSS, X, "an object of a class"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_anything_that_would_train_differently_from_a_plain_loop_is_refused(
    module: Any, loss: Any, x: Any, message: str
) -> None:
    with pytest.raises(ps.RequestError, match=message):
        ps.train(module, (x, Y), loss=loss, **FULL_BATCH)


def test_equal_values_in_float64_are_no_loss_of_precision() -> None:
    targets = torch.full((60, 1), 0.1, dtype=torch.float64)
    ps.train(nn.Linear(5, 1), (X.double(), targets), loss=nn.MSELoss(), **FULL_BATCH)


def test_streams_and_data_without_examples_are_refused() -> None:
    with pytest.raises(ps.RequestError, match="can be read only from start to end"):
        ps.train(net(), DataLoader(ChainDataset([]), 8), loss=LOSS)
    everything = TensorDataset(X, Y)
    with pytest.raises(ps.RequestError, match="the training data have no examples"):
        ps.train(net(), Subset(everything, []), loss=LOSS, **FULL_BATCH)
    with pytest.raises(ps.RequestError, match="the validation data have no examples"):
        ps.train(net(), everything, loss=LOSS, validation=Subset(everything, []), **FULL_BATCH)


@pytest.mark.filterwarnings("default")
def test_a_part_without_gradient_is_named(caplog: pytest.LogCaptureFixture) -> None:
    class TwoHeads(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.a, self.b = nn.Linear(5, 2), nn.Linear(5, 2)

        def forward(self, x: Any) -> Any:
            return self.a(x)

    ps.train(TwoHeads(), (X, Y), loss=LOSS, **FULL_BATCH)
    assert "the loss does not depend on b.weight and others" in caplog.text


@pytest.mark.parametrize("shape", [(8,), (8, 1)])
def test_a_module_starts_from_arrays_and_predicts_in_the_shape_of_its_targets(shape: tuple[int, ...]) -> None:
    x, y = torch.randn(8, 1), torch.randn(shape)
    module = nn.Sequential(nn.Linear(1, 1), nn.Flatten(len(shape) - 1))
    start = {"0.weight": torch.zeros(1, 1), "0.bias": 0}
    result = ps.train(module, (x, y), loss=nn.MSELoss(), start=start, **FULL_BATCH | {"steps": 1})
    assert result.history[0].loss == pytest.approx(float(y.square().mean()))
    assert result.predict(x).shape == shape


@pytest.mark.filterwarnings("default")
def test_dropout_that_is_off_is_named() -> None:
    (note,) = ps.train(net().append(nn.Dropout().eval()), (X, Y), loss=LOSS, **FULL_BATCH | {"steps": 1}).data.notes
    assert "the dropout of 3 is off" in note


def test_the_cosine_schedule_matches_pytorch() -> None:
    ours, theirs = net(), net()
    ps.train(ours, (X, Y), loss=LOSS, schedule="cosine", **FULL_BATCH)
    optimizer = torch.optim.SGD(theirs.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=20)
    for _ in range(20):
        optimizer.zero_grad()
        LOSS(theirs(X), Y).backward()
        optimizer.step()
        scheduler.step()
    assert_same(ours, theirs)
