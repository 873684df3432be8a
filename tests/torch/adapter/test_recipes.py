"""Common recipes, each as a plain loop and as a loop with `connect`, in float64."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402
from torch.nn.functional import cross_entropy, mse_loss, one_hot  # noqa: E402
from torch.nn.utils.rnn import pad_sequence  # noqa: E402
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn  # noqa: E402
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler  # noqa: E402

import paramserver as ps  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from tests.support.processes.cluster import Cluster  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, largest_difference  # noqa: E402

Job = dict[str, Any]


class SamplerByEpoch:
    """Gives the plain loop and the ranks the same order, which differs from epoch to epoch."""

    def __init__(self, weights: Any, replacement: bool = False) -> None:
        self._weights = weights
        self._replacement = replacement
        self._epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        return len(self._weights)

    def __iter__(self) -> Iterator[int]:
        generator = torch.Generator().manual_seed(self._epoch)
        return iter(WeightedRandomSampler(self._weights, len(self), self._replacement, generator))


def shuffled(data: Any, batch_size: int, **options: Any) -> Any:
    return DataLoader(data, batch_size, sampler=SamplerByEpoch(torch.ones(len(data))), **options)


def plain_batches(loader: Any, epochs: int) -> Iterator[Any]:
    for epoch in range(epochs):
        loader.sampler.set_epoch(epoch)
        yield from loader


def all_batches(run: Any) -> Iterator[Any]:
    for _ in run.epochs():
        yield from run.batches()


def with_copy(model: Any) -> tuple[Any, Any]:
    return model.double(), copy.deepcopy(model)


def blobs(rows: int, classes: int) -> Any:
    labels = torch.arange(rows) % classes
    return TensorDataset(torch.randn(rows, 6).double() + 2 * one_hot(labels, 6), labels)


class Recurrent(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.head = nn.Embedding(16, 8), nn.Linear(8, 16, bias=False)
        self.recurrent = nn.GRU(8, 8, batch_first=True)
        self.head.weight = self.tokens.weight

    def forward(self, tokens: Any) -> Any:
        return self.head(self.recurrent(self.tokens(tokens))[0]).mT


def language_model(job: Job) -> tuple[Any, Any]:
    """Draws its own batches, with tied weights, clipping and a cosine schedule."""
    model, plain = with_copy(Recurrent())
    text = torch.arange(200) ** 2 % 16

    def loss_of(network: Any, step: int, rows: slice) -> Any:
        starts = torch.randint(190, (24, 1), generator=torch.Generator().manual_seed(step))[rows] + torch.arange(6)
        return cross_entropy(network(text[starts]), text[starts + 1])

    optimizer = torch.optim.AdamW(plain.parameters(), betas=(0.9, 0.95))
    for step in range(30):
        optimizer.param_groups[0]["lr"] = 0.01 * (1 + math.cos(math.pi * step / 30))
        optimizer.zero_grad()
        loss_of(plain, step, slice(None)).backward()
        nn.utils.clip_grad_norm_(plain.parameters(), 1.0)
        optimizer.step()
    settings = {"optimizer": "adamw", "learning_rate": 0.02, "beta2": 0.95, "schedule": "cosine", "clip_norm": 1.0}
    with connect(model, steps=30, **settings, **job) as run:
        for step in run.steps():
            loss = loss_of(model, step, slice(run.rank, None, run.workers))
            loss.backward()
            run.push(loss)
    return model, plain


class Adapted(nn.Module):  # type: ignore[misc]
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.base = nn.Linear(inputs, outputs).requires_grad_(False)
        self.down, self.up = nn.Linear(inputs, 3, bias=False), nn.Linear(3, outputs, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x: Any) -> Any:
        return self.base(x) + 2 * self.up(self.down(x))


def low_rank_adapters(job: Job) -> tuple[Any, Any]:
    """The plain loop accumulates two batches, and the ranks get one of twice the size."""
    model, plain = with_copy(nn.Sequential(Adapted(6, 16), nn.Tanh(), Adapted(16, 2)))
    data = blobs(128, 2)
    optimizer = torch.optim.AdamW(plain.parameters(), lr=0.03, eps=1e-4)
    for index, (x, y) in enumerate(plain_batches(shuffled(data, 16), 3)):
        (cross_entropy(plain(x), y) / 2).backward()
        if index % 2:
            optimizer.step()
            optimizer.zero_grad()
    with connect(
        model, shuffled(data, 32), epochs=3, optimizer="adamw", learning_rate=0.03, epsilon=1e-4, **job
    ) as run:
        for x, y in all_batches(run):
            cross_entropy(model(x), y).backward()
            run.push()
    return model, plain


class Pair(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.student = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)
        self.register_buffer("centre", torch.zeros(3))

    def learn(self, x: Any, y: Any) -> None:
        scores, targets = self.student(x), self.teacher(x)
        (cross_entropy(scores, y) + 0.5 * cross_entropy(scores, (targets - self.centre).softmax(1))).backward()
        self.centre = self.centre.lerp(targets.mean(0), 0.1)
        for mean, new in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            mean.data.lerp_(new.data, 0.2)


def distillation(job: Job) -> tuple[Any, Any]:
    """The teacher is a moving average of the student, and the loop replaces a buffer in each step."""
    model, plain = with_copy(Pair())
    loader = shuffled(blobs(101, 3), 32)
    optimizer = torch.optim.SGD(plain.student.parameters(), lr=0.1, momentum=0.9)
    for x, y in plain_batches(loader, 3):
        optimizer.zero_grad()
        plain.learn(x, y)
        optimizer.step()
    with connect(model, loader, epochs=3, averaged=["teacher.*"], learning_rate=0.1, momentum=0.9, **job) as run:
        for x, y in all_batches(run):
            model.learn(x, y)
            run.push()
    return model, plain


def mix(examples: list[Any]) -> tuple[Any, Any]:
    pictures, labels = torch.utils.data.default_collate(examples)
    targets = one_hot(labels, 3).double()
    return pictures.lerp(pictures.flip(0), 0.3).view(-1, 1, 2, 3), targets.lerp(targets.flip(0), 0.3)


def mixup(job: Job) -> tuple[Any, Any]:
    """Batch normalisation, and an `AveragedModel` with buffers."""
    network = nn.Sequential(nn.Conv2d(1, 4, 2), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Linear(8, 3))
    average = AveragedModel(network, multi_avg_fn=get_ema_multi_avg_fn(0.8), use_buffers=True)
    model, plain = with_copy(nn.ModuleDict({"network": network, "average": average}))
    loader = shuffled(blobs(100, 3), 32, drop_last=True, collate_fn=mix)
    optimizer = torch.optim.SGD(plain.network.parameters(), lr=0.05, momentum=0.9, nesterov=True)
    for x, y in plain_batches(loader, 4):
        optimizer.zero_grad()
        cross_entropy(plain.network(x), y).backward()
        plain.average.update_parameters(plain.network)
        optimizer.step()
    settings = {"learning_rate": 0.05, "momentum": 0.9, "nesterov": True}
    with connect(model, loader, epochs=4, averaged=["average.*"], **settings, **job) as run:
        for x, y in all_batches(run):
            cross_entropy(network(x), y).backward()
            average.update_parameters(network)
            run.push()
    return model, plain


class Transformer(nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.head = nn.Embedding(12, 8), nn.Linear(8, 12)
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)

    def forward(self, tokens: Any) -> Any:
        mask = nn.Transformer.generate_square_subsequent_mask(tokens.shape[1], dtype=torch.float64)
        return self.head(self.layer(self.tokens(tokens), mask)).mT


def pad(sequences: list[Any]) -> tuple[Any, Any]:
    tokens = pad_sequence([each[:-1] for each in sequences], batch_first=True)
    return tokens, pad_sequence([each[1:] for each in sequences], batch_first=True, padding_value=-100)


def transformer(job: Job) -> tuple[Any, Any]:
    """Sequences of different lengths, no weight decay for vectors, and linear warm-up and decay."""
    model, plain = with_copy(Transformer())
    loader = shuffled([(row + torch.arange(3 + row % 9)) % 12 for row in range(128)], 16, collate_fn=pad)
    matrices, vectors = ([each for each in plain.parameters() if (each.ndim > 1) == kind] for kind in (True, False))
    optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}], lr=0.03, eps=1e-4)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 4, (24 - step) / 20))
    for x, y in plain_batches(loader, 3):
        optimizer.zero_grad()
        cross_entropy(plain(x), y).backward()
        optimizer.step()
        scheduler.step()
    settings = {"optimizer": "adamw", "learning_rate": 0.03, "epsilon": 1e-4, "schedule": "piecewise"}
    groups = [{"tensors": [name for name, each in model.named_parameters() if each.ndim == 1], "weight_decay": 0.0}]
    points = [(0, 0.25), (3, 1.0), (4, 1.0), (24, 0.0)]
    with connect(model, loader, epochs=3, groups=groups, points=points, **settings, **job) as run:
        for x, y in all_batches(run):
            cross_entropy(model(x), y).backward()
            run.push(samples=(y != -100).sum())
    return model, plain


def one_cycle(job: Job) -> tuple[Any, Any]:
    """A weighted sampler, and one point of the schedule for each step."""
    model, plain = with_copy(nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3)))
    data = blobs(100, 3)
    loader = DataLoader(data, 32, sampler=SamplerByEpoch(1.0 + 8 * (data.tensors[1] == 0), replacement=True))
    optimizer = torch.optim.SGD(plain.parameters(), momentum=0.9)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.3, total_steps=20, cycle_momentum=False)
    points = []
    for step, (x, y) in enumerate(plain_batches(loader, 5)):
        points.append((step, scheduler.get_last_lr()[0]))
        optimizer.zero_grad()
        cross_entropy(plain(x), y).backward()
        optimizer.step()
        scheduler.step()
    with connect(
        model, loader, epochs=5, learning_rate=1, momentum=0.9, schedule="piecewise", points=points, **job
    ) as run:
        for x, y in all_batches(run):
            cross_entropy(model(x), y).backward()
            run.push()
    return model, plain


@torch.no_grad()
def roll_out(policy: Any, places: Any, generator: Any) -> tuple[Any, Any]:
    """Agents walk along a line, and are rewarded for approaching the origin. Return their new places and the data."""
    rollout = []
    for _ in range(8):
        odds = policy(places).log_softmax(1)
        actions = torch.multinomial(odds.exp(), 1, generator=generator)
        moved = places + 0.2 * actions - 0.1
        rollout.append((places, actions, odds.gather(1, actions), places.abs() - moved.abs()))
        places = moved
    return places, TensorDataset(*map(torch.cat, zip(*rollout, strict=True)))


def reinforcement(job: Job) -> tuple[Any, Any]:
    """Proximal policy optimisation. Each rank has its own agents, and uses each of their rollouts for four steps."""
    model, plain = with_copy(nn.Sequential(nn.Linear(1, 16), nn.Tanh(), nn.Linear(16, 2)))

    def batches_of(policy: Any, rank: int) -> Iterator[Any]:
        generator = torch.Generator().manual_seed(rank)
        places = torch.randn(4 + 4 * rank, 1, generator=generator).double()
        while True:
            places, rollout = roll_out(policy, places, generator)
            for _ in range(2):
                yield from DataLoader(rollout, len(rollout) // 2, shuffle=True, generator=generator)

    def loss_of(policy: Any, seen: Any, actions: Any, odds: Any, rewards: Any) -> Any:
        ratio = (policy(seen).log_softmax(1).gather(1, actions) - odds).exp()
        return -torch.min(ratio * rewards, ratio.clamp(0.8, 1.2) * rewards).mean()

    optimizer = torch.optim.Adam(plain.parameters(), lr=0.05, eps=1e-5)
    sources = [batches_of(plain, rank) for rank in range(job["workers"])]
    for _ in range(16):
        optimizer.zero_grad()
        loss_of(plain, *map(torch.cat, zip(*map(next, sources), strict=True))).backward()
        optimizer.step()
    with connect(model, steps=16, optimizer="adam", learning_rate=0.05, epsilon=1e-5, **job) as run:
        batches = batches_of(model, run.rank)
        for _ in run.steps():
            batch = next(batches)
            loss_of(model, *batch).backward()
            run.push(samples=len(batch[0]))
    return model, plain


def compare(job: Job, recipe: str) -> float:
    model, plain = globals()[recipe](job)
    return largest_difference(model.state_dict(), plain.state_dict())


@pytest.mark.parametrize(
    ("recipe", "workers", "tolerance"),
    [
        # PyTorch adds 1e-6 to the norm by which it clips.
        (language_model, 2, 1e-6),
        (low_rank_adapters, 2, 1e-12),
        (distillation, 2, 1e-12),
        # Mixup and batch normalisation see only one rank's part.
        (mixup, 1, 1e-12),
        (transformer, 3, 1e-12),
        (one_cycle, 2, 1e-12),
        (reinforcement, 2, 1e-12),
    ],
)
def test_a_recipe_equals_its_plain_loop(
    cluster: Cluster, address: str, recipe: Callable[[Job], Any], workers: int, tolerance: float
) -> None:
    ranks = Ranks(cluster, address, compare, workers, recipe=recipe.__name__)
    assert max(ranks.results()) < tolerance
    assert not ranks.output()


def early_stopping(job: Job, ending: str) -> Any:
    """Halves the rate after each epoch without a clear gain, stops after three, and returns to the best weights."""
    model, plain = with_copy(nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 1)))
    x = torch.randn(300, 6).double()
    y = x[:, :1] - x[:, 1:2] + 0.3 * torch.randn(300, 1)
    loader = shuffled(TensorDataset(x[:200], y[:200]), 25)

    def validate(network: Any, best: dict[str, Any]) -> int:
        loss = mse_loss(network(x[200:]), y[200:]).item()
        best["misses"] += 1
        if loss < 0.95 * best["loss"]:
            best |= {"loss": loss, "misses": 0, "weights": copy.deepcopy(network.state_dict())}
        return int(best["misses"])

    optimizer = torch.optim.SGD(plain.parameters(), lr=0.05, momentum=0.5)
    expected: dict[str, Any] = {"loss": math.inf, "misses": 0}
    for step, (inputs, targets) in enumerate(plain_batches(loader, 100), 1):
        optimizer.zero_grad()
        mse_loss(plain(inputs), targets).backward()
        optimizer.step()
        if step % 8 == 0 and (misses := validate(plain, expected)):
            optimizer.param_groups[0]["lr"] /= 2
            if misses == 3:
                break
    best: dict[str, Any] = {"loss": math.inf, "misses": 0}
    rate = 0.05
    with connect(model, loader, epochs=100, learning_rate=rate, momentum=0.5, **job) as run:
        for _ in run.epochs():
            for inputs, targets in run.batches():
                mse_loss(model(inputs), targets).backward()
                run.push()
            if run.should_validate and (misses := validate(model, best)):
                rate /= 2
                with ps.Client(job["address"]) as client:
                    client.set(job["name"], learning_rate=rate)
                if misses == 3 and ending == "break":
                    break
                if misses == 3:
                    run.stop()
        last = largest_difference(model.state_dict(), plain.state_dict())
        if run.rank == 0:
            model.load_state_dict(best["weights"])
    return last if run.rank else max(last, largest_difference(model.state_dict(), expected["weights"]))


@pytest.mark.parametrize("ending", ["break", "stop"])
def test_early_stopping_on_rank_0_ends_all_ranks_where_the_plain_loop_ends(
    cluster: Cluster, address: str, ending: str
) -> None:
    assert max(Ranks(cluster, address, early_stopping, 2, ending=ending).results()) < 1e-12
