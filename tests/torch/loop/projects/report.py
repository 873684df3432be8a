"""The final report of every project."""

import hashlib
import os

import torch


def report(score, *modules):
    """Print the score and a hash of the modules, and save their parameters."""
    tensors = [value.detach().flatten().double() for module in modules for value in module.state_dict().values()]
    torch.save(torch.cat(tensors), f"weights-{os.getpid()}.pt")
    print("result", float(score), hashlib.sha256(torch.cat(tensors).numpy()).hexdigest())
