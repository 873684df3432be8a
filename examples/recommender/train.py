"""Trains a recommender whose four embedding tables are divided between two servers.

paramserver launch --processes 2 --servers 2 train.py ml-100k
"""

import argparse

import torch
from movielens import Recommender, auc, read_loaders
from torch.nn.functional import binary_cross_entropy_with_logits

import paramserver.torch

parser = argparse.ArgumentParser()
parser.add_argument("folder", help="the folder with u.data and u.item")
parser.add_argument("--seed", type=int, default=0)
parser.add_argument("--mode", choices=["sync", "async"], default="sync")
arguments = parser.parse_args()

torch.manual_seed(arguments.seed)
loader, validation = read_loaders(arguments.folder)
model = Recommender()
rows = {"tensors": ["tables.*"], "name": "adagrad", "learning_rate": 0.02}
settings = {"optimizer": "adam", "learning_rate": 0.001, "groups": [rows], "mode": arguments.mode}
with paramserver.torch.connect(model, loader, epochs=2, **settings) as run:
    for epoch in run.epochs():
        model.train()
        for inputs, likes in run.batches():
            loss = binary_cross_entropy_with_logits(model(*inputs), likes)
            loss.backward()
            run.push(loss)
        if run.should_validate:
            print(f"epoch {epoch}: AUC {auc(model, validation):.4f}")
if run.rank == 0:
    torch.save(model.state_dict(), "model.pt")
