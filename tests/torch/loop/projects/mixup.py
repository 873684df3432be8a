"""A convolutional network on a folder that is sorted by class, with mixup and a moving average of the weights."""

import tempfile
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, Dataset, default_collate

from paramserver.torch import join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)


def picture(label):
    """Return noise with a bright row, column or diagonal."""
    values, line = 0.5 * torch.randn(1, 6, 6), int(torch.randint(6, ()))
    values[0][[(line, slice(None)), (slice(None), line), (range(6), range(6))][label]] += 2
    return values


class Folder(Dataset):
    def __init__(self, folder):
        self.files = sorted(folder.glob("*.npy"))

    def __len__(self):
        return len(self.files)

    def __getitem__(self, row):
        values = torch.from_numpy(np.load(self.files[row]))
        return values.roll(np.random.randint(6), dims=2), int(self.files[row].name[0])


def mixup(examples):
    pictures, labels = default_collate(examples)
    assert len(labels) % 2 == 0
    share, targets = np.random.beta(0.2, 0.2), nn.functional.one_hot(labels, 3).float()
    return pictures.lerp(pictures.flip(0), share), targets.lerp(targets.flip(0), share)


folder = Path(tempfile.mkdtemp(dir="."))
for row in range(270):
    np.save(folder / f"{row // 90}-{row:03}.npy", picture(row // 90))
labels = torch.arange(150) % 3
held_out = torch.stack([picture(label) for label in labels])
loader = DataLoader(Folder(folder), batch_size=32, shuffle=True, drop_last=True, collate_fn=mixup)
layers = nn.Conv2d(1, 12, 3, padding=1, padding_mode="circular"), nn.BatchNorm2d(12), nn.ReLU(), nn.AdaptiveMaxPool2d(1)
model = nn.Sequential(*layers, nn.Flatten(), nn.Dropout(0.1), nn.Linear(12, 3))
average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.8), use_buffers=True)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, nesterov=True)
run = join(model, optimizer, average)
for epoch in run.epochs(5):
    for step in run.steps(loader):
        for pictures, targets in step:
            step.backward(nn.functional.cross_entropy(model(pictures), targets))
        optimizer.step()
        optimizer.zero_grad()
        average.update_parameters(model)
report((average.eval()(held_out).argmax(1) == labels).float().mean(), model, average)
