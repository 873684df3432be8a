"""Trains a network as it is written for one GPU: `on_device.py loop|module cuda|cpu`. See test_launch.py.

Each process that computes writes the name of its device to `device-PID`. If the file `trap` exists, one of them renames
it to `trapped` and dies.
"""

import hashlib
import os
import signal
import sys
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paramserver as ps
import paramserver.torch
from paramserver.torch.model.layers import device_for

KIND, DEVICE = sys.argv[1:]
FOLDER = Path.cwd()


def name_of(device):
    """Return the id of a GPU. On the CPU, return the name of the GPU that this process would get if there were two."""
    if device.type == "cuda":
        return str(torch.cuda.get_device_properties(device).uuid)
    visible = os.environ["CUDA_VISIBLE_DEVICES"].split(",")
    with patch("torch.cuda.device_count", lambda: len(visible)):
        return visible[torch.device(device_for("cuda")).index if KIND == "module" else 0]


class Probe(nn.Module):
    def __init__(self):
        super().__init__()
        self.calls = {}

    def forward(self, x):
        pid = os.getpid()
        self.calls[pid] = self.calls.get(pid, 0) + self.training
        # `ps.train` also calls the module a few times in this process, to check it.
        if self.calls[pid] == 20:
            assert x.device.type == DEVICE
            (FOLDER / f"device-{pid}").write_text(name_of(x.device), encoding="utf-8")
            with suppress(FileNotFoundError):
                (FOLDER / "trap").rename(FOLDER / "trapped")
                os.kill(pid, signal.SIGKILL)
        return x


def train_in_a_loop(model, data):
    loader = DataLoader(data, batch_size=32, shuffle=True)
    with paramserver.torch.connect(model.to(DEVICE), loader, epochs=10, optimizer="adamw", learning_rate=0.01) as run:
        for _ in run.epochs():
            for x, y in run.batches():
                loss = nn.functional.cross_entropy(model(x.to(DEVICE)), y.to(DEVICE))
                loss.backward()
                run.push(loss)


def train_the_module(model, data):
    settings = {"optimizer": "adamw", "lr": 0.01, "epochs": 10, "batch_size": 32, "shards": 2}
    ps.train(model, data, loss=nn.CrossEntropyLoss(), device=DEVICE, workers=2, progress=False, **settings)


def main():
    torch.manual_seed(0)
    images = torch.randn(256, 1, 8, 8)
    labels = (images.mean((1, 2, 3)) > 0).long()
    layers = nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), nn.Dropout(0.1), nn.Linear(8 * 6 * 6, 2)
    model = nn.Sequential(Probe(), *layers)
    train = {"loop": train_in_a_loop, "module": train_the_module}[KIND]
    train(model, TensorDataset(images, labels))
    model.cpu().eval()
    digest = hashlib.sha256(b"".join(each.numpy().tobytes() for each in model.state_dict().values())).hexdigest()
    print("result", digest, (model(images).argmax(1) == labels).float().mean().item())


if __name__ == "__main__":
    main()
