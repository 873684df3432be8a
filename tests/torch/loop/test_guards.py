"""A line that would give another result with several parts is named, with its remedy. A correct line is not."""

from __future__ import annotations

import re
import runpy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from paramserver.wire.errors import RequestError

pytest.importorskip("torch", reason="needs PyTorch: make test-all")

SCRIPT = """
import numpy as np, torch, types, urllib.request
from torch import nn
from torch.nn.functional import mse_loss
from paramserver.torch import Variables, join

class Net(nn.Linear):
    calls = 0
    def count(self): self.calls += 1
    def keep(self, x): self.last = x

class Confusion:
    def reset(self): self.array, self.tensor = np.zeros(3), torch.zeros(3)
    def add_array(self): self.array[0] += 1
    def add_tensor(self): self.tensor[0] += 1

(confusion := Confusion()).reset()
torch.manual_seed(0)
model, other, totals = Net(3, 3), nn.Linear(3, 3), Variables(rows=0, loss_sum=0)
model.spectral = nn.utils.spectral_norm(nn.Linear(3, 3))
model.register_buffer("queue", torch.zeros(3))
model.register_buffer("cache", torch.zeros(0), persistent=False)
optimizer, forgotten = (torch.optim.Adam(each.parameters()) for each in (model, other))
loader = torch.utils.data.DataLoader(torch.randn(48, 3), 8)
run = join(model, optimizer, totals, shards={shards})
scores, visits = np.zeros(100_000), [0] * 100
leaf, request = torch.zeros(3, requires_grad=True), urllib.request.Request("http://localhost")

def train():
    hidden, correct, seen, meter, generator = 0, 0, [], types.SimpleNamespace(sum=0), np.random.default_rng(0)
    for step in run.steps(loader):
        for x in step:
            loss = mse_loss(model(x), x)
            {before}
            step.backward(loss)
            {inside}
        {after}
        optimizer.step()
train()
"""


def run_script(place: str, line: str, shards: int) -> None:
    lines = dict.fromkeys(("before", "inside", "after"), "pass") | {place: line}
    with TemporaryDirectory() as folder:
        (script := Path(folder, "train.py")).write_text(SCRIPT.format(shards=shards, **lines), encoding="utf-8")
        runpy.run_path(str(script))


@pytest.mark.parametrize(
    ("place", "line", "words"),
    [
        ("inside", "hidden = x + hidden", "`hidden`.* step.state"),
        ("inside", "totals.rows += len(x)", "changes Variables.rows.* run.add"),
        ("inside", "model.queue += x[0]", "buffer model.queue in different ways"),
        ("inside", "model.bias.data.mul_(0.9)", "changes model.bias.* before or after"),
        ("before", "loss = loss + mse_loss(model(x), x, reduction='sum')", 'reduction="sum"'),
        ("after", "forgotten.step()", r"optimizer \(Adam\) that was not passed"),
        ("after", "for v in run.divide(loader): correct += len(v)", "run.divide reach `correct`.* run.add"),
        ("after", "for v in run.divide(loader): model.queue += 1", r"model.queue.* model.eval\(\)"),
        ("after", "for v in run.divide(iter(loader)): pass", "can be read only once"),
    ],
)
def test_a_wrong_line_stops_only_a_run_with_several_parts(place: str, line: str, words: str, caplog: Any) -> None:
    run_script(place, line, shards=1)
    assert not caplog.text
    with pytest.raises(RequestError, match=words):
        run_script(place, line, shards=2)


@pytest.mark.parametrize(
    ("place", "line", "words"),
    [
        ("inside", "correct += len(x)", "`correct`.* run.add"),
        ("inside", "seen.append(loss.item())", "`seen`"),
        ("inside", "meter.sum += loss.item()", "`meter.sum`"),
        ("inside", "generator.random()", "`generator`.* global generators"),
        ("inside", "run.add(totals, rows=loss.item())", "mean loss of a part as `rows`"),
        ("after", "for x in step: size = len(x)\n        correct += size", "after the inner loop uses `size`"),
        ("after", "for x in run.divide(loader): model.count()", "run.divide reach `model.calls`"),
        ("after", "correct = sum(len(x) for x in run.divide(loader))", "only some of the batches"),
        ("after", "for i, x in enumerate(run.divide(loader)): pass\n        correct = i", "run.divide reach `i`"),
        ("before", "loss.backward(); continue", "instead of loss.backward"),
        ("before", "step.backward(loss + model(x)[x > 0].mean(), (x > 0).sum()); continue", "its own weight"),
        ("before", "step.backward(loss, step.part); continue", "the weight 0"),
        ("before", "loss = model.bias[0].exp() * model(x).sum()", "not look like a mean"),
        ("before", "loss = sum(row[0] for row in model(x))", "not look like a mean"),
        ("before", "loss = (model(x) @ x.T).trace()", "not look like a mean"),
        ("before", "loss = model(x).sum() / len(loader.dataset)", "not look like a mean"),
        ("inside", "step.backward(model(x).sum() + model.bias.norm(), reduction='sum')", "a mean or a penalty"),
        ("after", "for x in run.divide(loader): run.add(totals, rows=run.is_main)", "under `if run.is_main`"),
        ("inside", "confusion.add_array()", "`confusion.array`"),
        ("inside", "confusion.add_tensor()", "`confusion.tensor`"),
        ("before", "loss = mse_loss(model(x + leaf), x)", "changes `leaf`"),
        ("inside", "run.add(totals, loss_sum=loss.item())", "mean loss of a part as `loss_sum`"),
        ("inside", "scores[70_001] += 1", "`scores`"),
        ("inside", "visits[99] += 1", "`visits`"),
        ("before", "loss = loss * len(x)", 'reduction="sum"'),
        ("before", "loss = loss + model.bias.square().sum() / len(x)", "not look like a mean"),
        ("inside", "model.count()", "`model.calls`"),
        ("inside", "model.queue += len(x)", "buffer model.queue in the same way"),
        ("inside", "nn.utils.clip_grad_norm_(model.parameters(), 0.01)", "Clip or scale them after"),
        ("before", "loss = (model(x) - x).square().sum()", "not look like a mean"),
        ("before", "loss = mse_loss(model(x), x, reduction='sum') / 8", "not look like a mean"),
        ("before", "loss = (model(x) * (x > 0)).sum() / (x > 0).sum()", "weight="),
        ("before", "loss = mse_loss(model(x)[x > 0], x[x > 0])", "weight="),
        ("before", "loss = (model(x) - x).norm() ** 2", 'reduction="sum"'),
        ("before", "if len(x) < 8: continue", "skipped step.backward.* drop_last"),
        ("inside", "hasattr(model, 'first') or model.register_buffer('first', x)", "creates model.first"),
        ("before", "loss = model(loader.dataset).mean()", "step.split"),
        ("after", "seen.append(loss.item())", "after the inner loop uses `loss`.* step.loss"),
    ],
)
def test_a_doubtful_line_gets_a_warning(place: str, line: str, words: str, caplog: Any) -> None:
    run_script(place, line, shards=2)
    assert re.search(words, caplog.text)


@pytest.mark.parametrize(
    ("place", "line"),
    [
        ("inside", "run.add(totals, rows=x.max().item())"),
        ("inside", "run.add(totals, loss_sum=loss.item(), rows=1)"),
        ("inside", "request.add_header(str(step.number), str(step.part))"),
        ("before", "loss = loss + 0.1 * sum(p.abs().sum() for p in model.parameters())"),
        ("before", "loss = mse_loss(model(x), x, reduction='sum') / len(x) / 2"),
        ("before", "loss = loss + model.spectral(other(x)).mean()"),
        ("before", "if not torch.is_tensor(hidden): hidden = torch.eye(3)"),
        ("inside", "model.keep(x); model.cache = torch.zeros(step.number + step.part)"),
        ("before", "loss = loss + model.bias.norm() + (model.weight @ model.weight.T - 1).square().mean()"),
        ("inside", "run.add(totals, rows=len(x))"),
        ("inside", "run.add(totals, rows=loss.item() * len(x))"),
        ("inside", "run.add(totals, rows=x.abs().sum())"),
        ("before", "loss = torch.stack([loss.mean(), model.bias[0].exp() * loss]).sum()"),
        ("before", "loss = torch.stack([row.sum() for row in model(x)]).mean()"),
        ("before", "n = (x > 0).sum(); step.backward((model(x) * (x > 0)).sum() / (n + 1e-8), n); continue"),
        ("after", "for x in run.divide(loader): run.add(totals, rows=x.mean())"),
        ("after", "for x in loader: loss = model(x); correct += loss.sum().item()"),
        ("after", "torch.optim.SGD(other.parameters()).step()"),
    ],
)
def test_a_correct_line_gets_no_message(place: str, line: str, caplog: Any) -> None:
    run_script(place, line, shards=2)
    assert not caplog.text


@pytest.mark.parametrize(
    ("place", "line", "names"),
    [
        ("inside", "correct += 1; seen.append(1); meter.sum += 1", "`correct`, `meter.sum`, `seen`"),
        ("after", "seen.append((loss, x))", "`loss`, `x`"),
        ("inside", "run.add(totals, rows=loss.item(), loss_sum=loss.detach())", "`rows`, `loss_sum`"),
    ],
)
def test_warnings_of_one_kind_share_one_line(place: str, line: str, names: str, caplog: Any) -> None:
    run_script(place, line, shards=2)
    [message] = caplog.messages
    assert names in message
