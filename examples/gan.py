"""A GAN: one network draws digits, and another learns to tell them from real ones.

Run each command in its own terminal. The two workers each have half of the images, which come from scikit-learn:

    paramserver serve
    python examples/gan.py 0
    python examples/gan.py 1
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import softplus

import paramserver as ps

# Several of these processes share the cores.
torch.set_num_threads(1)
torch.manual_seed(0)
generator = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 64), nn.Sigmoid())
discriminator = nn.Sequential(nn.Linear(64, 256), nn.LeakyReLU(0.2), nn.Dropout(0.3), nn.Linear(256, 1))
both = nn.ModuleDict({"generator": generator, "discriminator": discriminator})


WORKERS, BATCH_SIZE = 2, 128

# The group gives the discriminator its own learning rate.
OPTIMIZER = {
    "optimizer": "adam",
    "beta1": 0.5,
    "learning_rate": 0.0005,
    "groups": [{"tensors": ["discriminator.*"], "learning_rate": 0.001}],
}


def train(address, rank, steps):
    images = torch.tensor(load_digits().data[rank::WORKERS] / 16, dtype=torch.float32)
    init = both.state_dict()
    with ps.connect(address, "gan", init=init, workers=WORKERS, rank=rank, steps=steps, **OPTIMIZER) as server:
        for step in server.steps():
            both.load_state_dict({name: torch.from_numpy(values) for name, values in server.pull().items()})
            # A step that is repeated after a crash gets the same images and the same noise.
            torch.manual_seed(step * WORKERS + rank)
            real = images[torch.randint(len(images), (BATCH_SIZE,))]
            drawn = generator(torch.randn(len(real), 16))
            both.zero_grad()
            softplus(-discriminator(drawn)).mean().backward()
            # The discriminator learns only from its own loss.
            discriminator.zero_grad()
            loss = softplus(discriminator(drawn.detach())).mean() + softplus(-discriminator(real)).mean()
            loss.backward()
            gradient = {name: parameter.grad for name, parameter in both.named_parameters()}
            # A GAN's loss is not meant to fall, so it is left out. The server would warn about it.
            server.push(gradient, samples=len(real))
    print(server.reason)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("rank", type=int)
    parser.add_argument("--server", default="127.0.0.1:50051")
    parser.add_argument("--steps", type=int, default=1500)
    arguments = parser.parse_args()
    train(arguments.server, arguments.rank, arguments.steps)
