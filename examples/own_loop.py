"""An ordinary PyTorch loop that any number of processes can share: `paramserver launch --processes 2 own_loop.py`."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import Variables, join

torch.manual_seed(0)
x, y = load_digits(return_X_y=True)
x, y = torch.tensor(x / 16, dtype=torch.float32), torch.tensor(y)
loader = DataLoader(TensorDataset(x[:1500], y[:1500]), batch_size=64, shuffle=True)
model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 10))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, total_steps=10 * len(loader))
best = Variables(accuracy=0.0)

run = join(model, optimizer, scheduler, best)
for epoch in run.epochs(10):
    model.train()
    for step in run.steps(loader):
        for inputs, labels in step:
            step.backward(nn.functional.cross_entropy(model(inputs), labels))
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    accuracy = (model.eval()(x[1500:]).argmax(1) == y[1500:]).float().mean().item()
    if accuracy > best.accuracy:
        best.accuracy = accuracy
        if run.is_main:
            torch.save(model.state_dict(), "best.pt")
    print(f"epoch {epoch}: loss {step.loss:.3f}, accuracy {accuracy:.3f}")
