"""A language model with tied weights that draws its own batches, for a number of steps with a cosine schedule."""

import math

import torch
from torch import nn

from paramserver.torch import join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)
STEPS, BLOCK = 60, 6
text = "every process takes the same step. " * 20
data = torch.tensor([sorted(set(text)).index(letter) for letter in text])


def get_batch():
    starts = torch.randint(len(data) - BLOCK, (24, 1)) + torch.arange(BLOCK)
    return data[starts], data[starts + 1]


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.head = nn.Embedding(16, 32), nn.Linear(32, 16, bias=False)
        self.recurrent, self.dropout = nn.GRU(32, 32, batch_first=True), nn.Dropout(0.1)
        self.head.weight = self.tokens.weight

    def forward(self, tokens):
        return self.head(self.dropout(self.recurrent(self.tokens(tokens))[0])).mT


@torch.no_grad()
def accuracy():
    model.eval()
    scores = [(model(x).argmax(1) == y).float().mean() for x, y in (get_batch() for _ in range(10))]
    model.train()
    return sum(scores) / len(scores)


model = Model()
optimizer = torch.optim.AdamW(model.parameters(), betas=(0.9, 0.95))
for step in join(model, optimizer).steps(STEPS):
    optimizer.param_groups[0]["lr"] = 0.01 * (1 + math.cos(math.pi * step.number / STEPS))
    if step.number % 20 == 0:
        print("accuracy", accuracy())
    for x, y in step.split(get_batch()):
        loss = nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad(set_to_none=True)
        step.backward(loss)
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
report(accuracy(), model)
