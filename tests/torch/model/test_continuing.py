"""An interrupted PyTorch script with the optimizer on the server resumes its run when it is started again."""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path

import pytest

import paramserver as ps
from paramserver.wire.security.keys import KEY_VARIABLE, new_key
from tests.support.interruptions import PACE, interrupt_and_repeat
from tests.support.processes import forked
from tests.support.processes.cluster import subprocess_env

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from paramserver.torch import Model, load  # noqa: E402

SCRIPT = f"""{PACE}
import sys, torch
from paramserver import train

class Rows(torch.utils.data.Dataset):
    def __init__(self):
        self.x = torch.randn(200, 4, generator=torch.Generator().manual_seed(1))

    def __len__(self):
        return len(self.x)

    def __getitem__(self, number):
        return self.x[number] + 0.1 * torch.randn(4), int(self.x[number, 0] > 0)

def loss(output, target):
    pace(None)
    return torch.nn.functional.cross_entropy(output, target)

# The second start has other initial parameters, so it can reach the same result only from the snapshot.
torch.manual_seed(os.path.exists("continued"))
net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 2))
how = dict(steps=400, batch_size=32, shards=2, snapshot_every_s=0.1, run="run", workers=int(sys.argv[1]))
train(net, Rows(), loss=loss, **how)
torch.save(net.state_dict(), "net.pt")
"""


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("undisturbed")
    (folder / "train.py").write_text(SCRIPT)
    forked.run([sys.executable, "train.py", "0"], cwd=folder, env=subprocess_env(), check=True)
    return folder


@pytest.mark.parametrize(("workers", "how"), [(0, signal.SIGTERM), (1, signal.SIGKILL)])
@pytest.mark.long
def test_the_same_script_resumes_with_identical_parameters(
    tmp_path: Path, undisturbed: Path, workers: int, how: signal.Signals
) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, "train.py", str(workers)]
    result = interrupt_and_repeat(tmp_path, command, how, {}, {KEY_VARIABLE: new_key()})
    assert result["theta_sha256"] == json.loads((undisturbed / "run/result.json").read_text())["theta_sha256"]
    torch.testing.assert_close(torch.load(tmp_path / "net.pt"), torch.load(undisturbed / "net.pt"), rtol=0, atol=0)


def module(activation: type = torch.nn.ReLU, frozen_seed: int = 0) -> torch.nn.Module:
    torch.manual_seed(frozen_seed)
    frozen = torch.nn.Linear(3, 4).requires_grad_(False)
    torch.manual_seed(0)
    return torch.nn.Sequential(frozen, torch.nn.BatchNorm1d(4), activation(), torch.nn.Linear(4, 1))


X = torch.randn(64, 3, generator=torch.Generator().manual_seed(0))
DATA = X, X.sum(dim=1, keepdim=True)


@pytest.mark.ci
def test_a_trained_module_continues_with_more_epochs_and_a_finished_run_loads_into_a_new_module(tmp_path: Path) -> None:
    expected, net, new = module(), module(), module()
    ps.train(expected, DATA, loss=torch.nn.MSELoss(), epochs=6, workers=0)
    for each, epochs in ((net, 3), (net, 6), (new, 6)):
        ps.train(each, DATA, loss=torch.nn.MSELoss(), epochs=epochs, workers=0, run=tmp_path)
    # Every call adds the steps of its run to this counter, which has no effect on a module with a momentum.
    counter = {"1.num_batches_tracked": torch.tensor(3 + 6)}
    for each in (net, new):
        torch.testing.assert_close(each.state_dict(), expected.state_dict() | counter, rtol=0, atol=0)


def test_changed_layers_frozen_weights_losses_or_examples_make_a_different_job(tmp_path: Path) -> None:
    ps.train(module(), DATA, loss=torch.nn.MSELoss(), epochs=1, workers=0, run=tmp_path)
    hooked = module()
    hooked[3].register_forward_hook(lambda _module, _inputs, output: -output)
    for net, loss, data, key in (
        (hooked, torch.nn.MSELoss(), DATA, "model"),
        (module(torch.nn.Tanh), torch.nn.MSELoss(), DATA, "model"),
        (module(frozen_seed=1), torch.nn.MSELoss(), DATA, "model"),
        (module(), torch.nn.L1Loss(), DATA, "model"),
        (module(), torch.nn.MSELoss(), (X, -DATA[1]), "data"),
    ):
        with pytest.raises(ps.RequestError, match=f"another job: the {key} has changed"):
            ps.train(net, data, loss=loss, epochs=1, workers=0, run=tmp_path)


def test_an_unfinished_run_gives_the_module_so_far(tmp_path: Path) -> None:
    found = []

    def interrupt(update: object) -> None:
        found.append(update.step)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        ps.train(module(), DATA, loss=torch.nn.MSELoss(), steps=10**6, workers=0, run=tmp_path, progress=interrupt)
    expected = module()
    ps.train(expected, DATA, loss=torch.nn.MSELoss(), steps=found[0], workers=0)
    torch.testing.assert_close(load(tmp_path, trust=True).state_dict(), expected.state_dict(), rtol=0, atol=0)
    # A snapshot lacks the frozen layer, which a new module could have with other values.
    for model in (module, Model(module, torch.nn.MSELoss())):
        with pytest.raises(ps.ModelError, match=r"lack 0\.weight"):
            load(tmp_path, model)
