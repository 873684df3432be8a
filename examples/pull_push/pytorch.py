"""Trains a PyTorch module: paramserver launch --processes 2 examples/pull_push/pytorch.py"""

import torch

import paramserver as ps

torch.manual_seed(0)
model = torch.nn.Linear(3, 1)


def load(theta):
    for name, parameter in model.named_parameters():
        parameter.data = torch.from_numpy(theta[name])


with ps.connect(init=model.named_parameters(), steps=300, optimizer="adam", learning_rate=0.05) as server:
    for step in server.steps():
        x = torch.randn(32, 3, generator=torch.Generator().manual_seed(step * server.workers + server.rank))
        load(server.pull())
        model.zero_grad()
        loss = torch.nn.functional.mse_loss(model(x), x.sum(1, keepdim=True))
        loss.backward()
        server.push({name: p.grad for name, p in model.named_parameters()}, samples=len(x), loss=loss)
    load(server.pull())
    if server.rank == 0:
        print(model.weight.detach().numpy().round(2))
