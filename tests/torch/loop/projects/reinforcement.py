"""Proximal policy optimisation: agents learn to walk to the origin. Each epoch collects data, and uses it twice."""

import torch
from torch import nn
from torch.distributions import Categorical
from torch.utils.data import DataLoader, TensorDataset

from paramserver.torch import Variables, join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)


@torch.no_grad()
def collect(places):
    rollout = []
    for _ in range(8):
        actions = (choice := Categorical(logits=policy(places))).sample()
        moved = places + 0.2 * actions[:, None] - 0.1
        rollout.append((places, actions, choice.log_prob(actions), (places.abs() - moved.abs())[:, 0]))
        places = torch.where(moved.abs() < 0.1, torch.randn_like(moved), moved)
    seen, actions, odds, rewards = map(torch.cat, zip(*rollout, strict=True))
    return places, TensorDataset(seen, actions, odds, (rewards - rewards.mean()) / (rewards.std() + 1e-3))


policy = nn.Sequential(nn.Linear(1, 16), nn.Tanh(), nn.Linear(16, 2))
optimizer = torch.optim.Adam(policy.parameters(), lr=0.02)
world = Variables(places=torch.randn(16, 1))
run = join(policy, optimizer, world)
for epoch in run.epochs(4):
    world.places, rollout = collect(world.places)
    for _ in range(2):
        for step in run.steps(DataLoader(rollout, batch_size=32, shuffle=True)):
            for seen, actions, odds, advantages in step:
                ratio = (Categorical(logits=policy(seen)).log_prob(actions) - odds).exp()
                optimizer.zero_grad()
                step.backward(-torch.min(ratio * advantages, ratio.clamp(0.8, 1.2) * advantages).mean())
            optimizer.step()
grid = torch.linspace(-2, 2, 40)[:, None]
report((policy(grid).argmax(1) == (grid[:, 0] < 0)).float().mean(), policy)
