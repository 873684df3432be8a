"""A generative adversarial network that learns where a cloud of points lies."""

import torch
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import DataLoader

from tests.torch.loop.projects.report import report

torch.manual_seed(0)
centre = torch.tensor([2.0, -1.0])
loader = DataLoader(centre + 0.5 * torch.randn(640, 2), batch_size=64, shuffle=True)
generator = nn.Linear(2, 2)
critic = nn.Sequential(nn.Linear(2, 16), nn.LeakyReLU(0.2), nn.Linear(16, 1))
generator_optimizer = torch.optim.SGD(generator.parameters(), lr=0.15)
critic_optimizer = torch.optim.SGD(critic.parameters(), lr=0.3, weight_decay=0.1)
for epoch in range(8):
    for real in loader:
        critic_optimizer.zero_grad()
        fake = generator(torch.randn_like(real)).detach()
        (softplus(-critic(real)) + softplus(critic(fake))).mean().backward()
        critic_optimizer.step()
        generator_optimizer.zero_grad()
        softplus(-critic(generator(torch.randn_like(real)))).mean().backward()
        generator_optimizer.step()
# The share of the way from the origin that the generated points have come.
report(1 - (generator.bias - centre).norm().detach() / centre.norm(), generator, critic)
