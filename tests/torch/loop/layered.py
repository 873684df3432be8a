"""A script whose vector has several chunks. RECIPE names what its parts do with their gradients."""

from __future__ import annotations

import hashlib
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.checkpoint import checkpoint

STEPS, SHARDS, ROWS = 8, 4, 16


def make(recipe: str) -> tuple[Any, Any, Any]:
    """Return the model, its optimizer and the batches."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(128, 128) for _ in range(int(os.environ.get("LAYERS", "8")))))
    batches = torch.randn(STEPS, ROWS, 128)
    if recipe == "bfloat16":
        model, batches = model.bfloat16(), batches.bfloat16()
    return model, torch.optim.SGD(model.parameters(), 0.5, momentum=0.5, weight_decay=0.01), batches


def compute(recipe: str, model: Any, x: Any, number: int, backward: Any) -> None:
    """Compute one part. Layer 6 is used only by some parts, and the later ones by none."""
    changes, y = recipe == "changes", model[:6](x)
    for _ in range(2 * (changes and number == 1)):
        y = checkpoint(model[5], y, use_reentrant=True)
    backward(mse_loss(model[6](y) if x[0, 0] > 0 else y, x))
    # Each step changes another gradient in another way.
    if changes and number == 2:
        backward(mse_loss(model[4](x), x))
    elif changes and number == 3:
        model[3].weight.grad.data.mul_(3)
    elif changes and number == 4:
        model[2].weight.grad.numpy()[[0, 1]] = model[2].weight.grad.numpy()[[1, 0]]
    elif changes and number == 5:
        model[1].weight.grad = None
    elif changes and number == 6:
        model[0].weight.grad = -model[0].weight.grad


def main() -> None:
    from paramserver.torch import join

    model, optimizer, batches = make(recipe := os.environ.get("RECIPE", ""))
    run = join(model, optimizer, shards=SHARDS, wire="bfloat16" if recipe == "wire" else None)
    while not Path(os.environ.get("LOAD_AFTER", ".")).exists():
        time.sleep(0.01)
    for step in run.steps(STEPS):
        for x in step.split(batches[step.number]):
            print("part", step.number, flush=True)
            compute(recipe, model, x, step.number, step.backward)
            if str(step.number) in os.environ.get("WAIT_AT", "").split():
                Path(f"wait-{step.number}-{os.getpid()}").touch()
                while not Path(f"go-{step.number}").exists():
                    time.sleep(0.01)
        optimizer.step()
        optimizer.zero_grad()
    values = nn.utils.parameters_to_vector(model.parameters()).detach().float()
    if run.is_main:
        torch.save(values, "values.pt")
    print("result", hashlib.sha256(values.numpy().data).hexdigest(), flush=True)


if __name__ == "__main__":
    main()
