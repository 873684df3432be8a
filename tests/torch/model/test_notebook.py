"""A module whose class a cell defines trains on worker processes."""

from __future__ import annotations

from pathlib import Path

import pytest

pytest.importorskip("torch", reason="needs PyTorch: make test-all")
nbformat, nbclient = pytest.importorskip("nbformat"), pytest.importorskip("nbclient")
pytest.importorskip("ipykernel")

DEFINE = """
import copy, torch, paramserver as ps
from paramserver.training.progress import callbacks

# A fast machine would finish before the progress is shown.
callbacks._DISPLAY_DELAY_S = 0

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.hidden, self.out = torch.nn.Linear(4, 8), torch.nn.Linear(8, 2)

    def forward(self, x):
        return self.out(self.hidden(x).tanh())

torch.manual_seed(0)
X = torch.randn(200, 4)
y = (X[:, 0] > 0).long()
net, loss = Net(), torch.nn.CrossEntropyLoss()
plain = copy.deepcopy(net)
"""

TRAIN = 'ps.train(net, (X, y), loss=loss, optimizer="sgd", lr=0.5, batch_size=0, steps=30, workers=2)'

COMPARE = """
optimizer = torch.optim.SGD(plain.parameters(), 0.5)
for _ in range(30):
    optimizer.zero_grad()
    loss(plain(X), y).backward()
    optimizer.step()
torch.testing.assert_close(net.state_dict(), plain.state_dict())
"""


@pytest.mark.ci
def test_a_cell_shows_the_progress_and_the_result_and_the_module_has_the_trained_parameters(tmp_path: Path) -> None:
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in (DEFINE, TRAIN, COMPARE)])
    notebook.metadata.kernelspec = {"name": "python3", "display_name": "", "language": "python"}
    nbclient.NotebookClient(notebook, timeout=100, resources={"metadata": {"path": str(tmp_path)}}).execute()
    progress, result = (output["data"]["text/html"] for output in notebook.cells[1].outputs if "data" in output)
    assert "step 30/30" in progress
    assert "worker-0" in result
    assert "worker-1" in result
