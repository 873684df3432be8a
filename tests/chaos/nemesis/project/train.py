"""A PyTorch loop with dropout, BatchNorm, a schedule and a moving average. Rank 0 saves a file."""

import hashlib
import sys
from pathlib import Path

import torch
from probe import reach, tell, work
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import connect

steps, save_every_s = map(int, sys.argv[1:])
torch.manual_seed(0)
x = torch.randn(20 * 48, 16)
loader = DataLoader(TensorDataset(x, (x[:, 0] * x[:, 1] > 0).long()), batch_size=48, shuffle=True)
network = nn.Sequential(nn.Linear(16, 64), nn.BatchNorm1d(64), nn.ReLU(), nn.Dropout(0.2), nn.Linear(64, 2))
average = AveragedModel(network, multi_avg_fn=get_ema_multi_avg_fn(0.99))
model = nn.ModuleDict({"network": network, "average": average})
epochs = steps // len(loader)

settings = {"optimizer": "adamw", "learning_rate": 0.003, "schedule": "cosine", "snapshot_every_s": save_every_s}
with connect(model, loader, epochs=epochs, averaged=["average.*"], **settings) as run:
    for epoch in run.epochs():
        for rows, labels in run.batches():
            work()
            if run.step == steps - 1:
                reach("last")
            loss = nn.functional.cross_entropy(network(rows), labels)
            loss.backward()
            average.update_parameters(network)
            run.push(loss)
            tell("step", run.step)
        if run.should_validate and epoch == epochs - 1:
            reach("validation")

result = hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())).hexdigest()
tell("result", result)
if run.rank == 0:
    with Path("result.txt").open("w", encoding="utf-8") as file:
        reach("save")
        file.write(result)
