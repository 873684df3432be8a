"""Two ranks on one GPU get their plain loop's score, and the same bits after a rank and a server are killed."""

from __future__ import annotations

from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch import nn  # noqa: E402

from benchmarks.torch_models import Dlrm, Transformer  # noqa: E402
from paramserver.torch import connect  # noqa: E402
from tests.support.processes.servers import Servers  # noqa: E402
from tests.support.processes.torch_ranks import Ranks, die, largest_difference, pause  # noqa: E402

pytestmark = [pytest.mark.gpu, pytest.mark.timeout(600)]

STEPS = 60
RATE = 0.003
ROW_RATE = 0.05


class Recurrent(Transformer):
    """cuDNN keeps a state of its own for the dropout between recurrent layers."""

    def __init__(self):
        super().__init__(words=32, length=32, width=64, layers=0)
        self.recurrent = nn.LSTM(64, 64, 2, dropout=0.2, batch_first=True)
        self.words.register_forward_hook(lambda _layer, _words, rows: self.recurrent(rows)[0] + rows)


#: Each model, and the rows of its batches.
MODELS = {
    "dlrm": (partial(Dlrm, [10, *25 * [5000]], 16, 64), 2048),
    "transformer": (partial(Transformer, words=32, length=1024, width=128, layers=2, dropout=0.1), 4),
    "recurrent": (Recurrent, 64),
}


def loss_of(model, batch, device):
    with torch.autocast(device, torch.bfloat16, enabled=type(model) is Transformer):
        return model(*(each.to(device) for each in batch))


def score(model, name, device):
    with torch.no_grad():
        return loss_of(model.eval(), model.batch(STEPS, MODELS[name][1]), device).item()


def loop(job, name, device, has_faults=False):
    build, rows = MODELS[name]
    model = build()
    groups = [{"tensors": ["tables.*"], "name": "adagrad", "learning_rate": ROW_RATE}] if name == "dlrm" else []
    with connect(model, steps=STEPS, optimizer="adam", learning_rate=RATE, groups=groups, device=device, **job) as run:
        for step in run.steps():
            if has_faults and (run.rank, step) == (1, 17):
                die("rank 1")
            if has_faults and (run.rank, step) == (0, 35):
                pause("step 35")
            loss = loss_of(model, [each.chunk(2)[run.rank] for each in model.batch(step, rows)], device)
            loss.backward()
            run.push(loss)
    return score(model, name, device), model.cpu().state_dict()


def plain_scores(name, device):
    """Return the score before and after training."""
    build, rows = MODELS[name]
    torch.manual_seed(0)
    model = build().to(device)
    before = score(model, name, device)
    optimizers = [torch.optim.Adam([each for path, each in model.named_parameters() if "tables" not in path], RATE)]
    if name == "dlrm":
        optimizers.append(torch.optim.Adagrad(model.tables.parameters(), ROW_RATE, eps=1e-8))
    with torch.sparse.check_sparse_tensor_invariants(False):
        for step in range(STEPS):
            model.train().zero_grad()
            loss_of(model, model.batch(step, rows), device).backward()
            for optimizer in optimizers:
                optimizer.step()
    return before, score(model, name, device)


@pytest.mark.parametrize(("name", "count"), [("dlrm", 2), ("transformer", 1), ("recurrent", 1)])
def test_kills_change_no_bit_of_a_model_that_is_as_good_as_the_plain_loops(cluster, address, cuda, name, count):
    our_score, expected = Ranks(cluster, address, loop, 2, name=name, device=cuda.type).results()[0]
    before, after = plain_scores(name, cuda.type)
    print(f"{name}: {before} before, {after} after the plain loop, {our_score} after ours")
    assert after < 0.8 * before
    assert our_score == pytest.approx(after, rel=0.02)
    servers = Servers(cluster, count, keep=True)
    ranks = Ranks(cluster, servers.addresses, loop, 2, name=name, device=cuda.type, has_faults=True)
    ranks.restart_when_killed(1)
    ranks.when_paused("step 35", partial(servers.kill, count - 1))
    assert [largest_difference(state, expected) for _, state in ranks.results()] == [0, 0]
    assert "deterministic" not in ranks.output()
