"""A transformer that continues sequences of different lengths, with linear warm-up and decay."""

import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from paramserver.torch import join
from tests.torch.loop.projects.report import report

torch.manual_seed(0)


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(12, 16), nn.Embedding(12, 16)
        self.layer = nn.TransformerEncoderLayer(16, 2, 32, dropout=0.0, batch_first=True)
        self.head = nn.Linear(16, 12)

    def forward(self, tokens):
        length = tokens.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length)
        return self.head(self.layer(self.tokens(tokens) + self.positions(torch.arange(length)), mask)).mT


def pad(sequences):
    tokens = pad_sequence([each[:-1] for each in sequences], batch_first=True)
    return tokens, pad_sequence([each[1:] for each in sequences], batch_first=True, padding_value=-100)


sequences = [(row + torch.arange(3 + row % 9)) % 12 for row in range(160)]
loader = DataLoader(sequences[:128], batch_size=16, shuffle=True, collate_fn=pad)
model = Transformer()
matrices, vectors = ([p for p in model.parameters() if (p.ndim > 1) == wanted] for wanted in (True, False))
optimizer = torch.optim.AdamW([{"params": matrices}, {"params": vectors, "weight_decay": 0.0}], lr=0.03, eps=1e-4)
scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min((step + 1) / 4, (24 - step) / 20))
run = join(model, optimizer, scheduler)
for epoch in run.epochs(3):
    for step in run.steps(loader):
        for tokens, targets in step:
            step.backward(nn.functional.cross_entropy(model(tokens), targets), weight=(targets != -100).sum())
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
tokens, targets = pad(sequences[128:])
report((model(tokens).argmax(1) == targets)[targets != -100].float().mean(), model)
