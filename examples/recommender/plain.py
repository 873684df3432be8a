"""The loop without paramserver, for comparison with train.py: `python plain.py ml-100k`."""

import argparse

import torch
from movielens import Recommender, auc, read_loaders
from torch.nn.functional import binary_cross_entropy_with_logits

parser = argparse.ArgumentParser()
parser.add_argument("folder", help="the folder with u.data and u.item")
parser.add_argument("--seed", type=int, default=0)
arguments = parser.parse_args()

torch.manual_seed(arguments.seed)
loader, validation = read_loaders(arguments.folder)
model = Recommender()
optimizers = (
    torch.optim.Adam(model.head.parameters(), lr=0.001),
    torch.optim.Adagrad(model.tables.parameters(), lr=0.02),
)
for epoch in range(2):
    model.train()
    for inputs, likes in loader:
        model.zero_grad()
        loss = binary_cross_entropy_with_logits(model(*inputs), likes)
        loss.backward()
        for optimizer in optimizers:
            optimizer.step()
    print(f"epoch {epoch}: AUC {auc(model, validation):.4f}")
torch.save(model.state_dict(), "plain.pt")
