"""Fine-tuning on an endless stream with a shuffle buffer: first the head, and then the body too, at a lower rate."""

import itertools
import random

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader, IterableDataset

from paramserver.torch import join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)
documents = [(torch.randint(1, 12, (4 + row % 5,)) + 8 * (row % 2), row % 2) for row in range(300)]


class Stream(IterableDataset):
    def __iter__(self):
        generator, buffer = random.Random(0), []
        for document in itertools.cycle(documents[:200]):
            buffer.append(document)
            if len(buffer) > 30:
                yield buffer.pop(generator.randrange(30))


def collate(rows):
    tokens, labels = zip(*rows, strict=True)
    return {"tokens": pad_sequence(tokens, batch_first=True), "labels": torch.tensor(labels)}


body, head = nn.EmbeddingBag(20, 8, padding_idx=0).requires_grad_(False), nn.Linear(8, 2)
model, loader = nn.Sequential(body, head), DataLoader(Stream(), batch_size=16, collate_fn=collate, num_workers=1)
optimizer = torch.optim.AdamW(head.parameters(), lr=0.1, eps=1e-4)
for step in join(model, optimizer).steps(loader):
    if step.number == 6:
        optimizer.add_param_group({"params": body.requires_grad_(True).parameters(), "lr": 0.03})
    for batch in step:
        step.backward(nn.functional.cross_entropy(model(batch["tokens"]), batch["labels"]))
    optimizer.step()
    optimizer.zero_grad()
    if step.number == 30:
        break
test = collate(documents[200:])
report((model(test["tokens"]).argmax(1) == test["labels"]).float().mean(), model)
