"""A generative adversarial network that learns where a cloud of points lies."""

import torch
from torch import nn
from torch.nn.functional import softplus
from torch.utils.data import DataLoader

from paramserver.torch import join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)
centre = torch.tensor([2.0, -1.0])
loader = DataLoader(centre + 0.5 * torch.randn(640, 2), batch_size=64, shuffle=True)
generator = nn.Linear(2, 2)
critic = nn.Sequential(nn.Linear(2, 16), nn.LeakyReLU(0.2), nn.Linear(16, 1))
generator_optimizer = torch.optim.SGD(generator.parameters(), lr=0.15)
critic_optimizer = torch.optim.SGD(critic.parameters(), lr=0.3, weight_decay=0.1)
run = join(generator, critic, generator_optimizer, critic_optimizer)
for epoch in run.epochs(8):
    for step in run.steps(loader):
        critic_optimizer.zero_grad()
        for real in step:
            fake = generator(torch.randn_like(real)).detach()
            step.backward((softplus(-critic(real)) + softplus(critic(fake))).mean())
        critic_optimizer.step()
        generator_optimizer.zero_grad()
        for real in step:
            step.backward(softplus(-critic(generator(torch.randn_like(real)))).mean())
        generator_optimizer.step()
# The share of the way from the origin that the generated points have come.
report(1 - (generator.bias - centre).norm().detach() / centre.norm(), generator, critic)
