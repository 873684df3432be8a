"""Trains a transformer of 85,000 parameters to predict the next byte of Python's standard library.

After each epoch, the main process prints a line of JSON with the loss on files that are held out.
"""

from __future__ import annotations

import argparse
import json
import math
import sysconfig
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, RandomSampler

from paramserver.torch import LocalSteps, join

CONTEXT, WIDTH, SYMBOLS = 32, 64, 128
#: Sequences in each shard's part of a batch.
ROWS = 16
EPOCH_STEPS, WARMUP_STEPS, RATE = 100, 100, 0.012


def sequences(files: list[Path]) -> Any:
    """Return the text of the files in rows of `CONTEXT` + 1 bytes."""
    text = torch.frombuffer(bytearray().join(file.read_bytes() for file in files), dtype=torch.uint8) % SYMBOLS
    return text.unfold(0, CONTEXT + 1, CONTEXT)


def new_model() -> Any:
    """Return the layers of the model."""
    layer = nn.TransformerEncoderLayer(WIDTH, 4, 2 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
    return nn.ModuleDict(
        {
            "symbols": nn.Embedding(SYMBOLS, WIDTH),
            "positions": nn.Embedding(CONTEXT, WIDTH),
            "encoder": nn.TransformerEncoder(layer, 2, nn.LayerNorm(WIDTH), enable_nested_tensor=False),
            "output": nn.Linear(WIDTH, SYMBOLS),
        }
    )


def loss_of(model: Any, rows: Any) -> Any:
    """Return the mean cross-entropy of the next byte, in nats."""
    inputs, targets = rows[:, :-1].long(), rows[:, 1:].long()
    mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT)
    hidden = model.encoder(model.symbols(inputs) + model.positions.weight, mask, is_causal=True)
    return nn.functional.cross_entropy(model.output(hidden).reshape(-1, SYMBOLS), targets.reshape(-1))


def main(arguments: list[str] | None = None) -> None:
    """Train, alone or through the server in `PARAMSERVER_SERVER`."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in {"seed": 0, "epochs": 20, "shards": 4, "local-steps": 1, "bits": LocalSteps.bits}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--outer", type=float, nargs=2, default=(), metavar=("RATE", "MOMENTUM"))
    chosen = parser.parse_args(arguments)
    torch.set_num_threads(1)
    torch.manual_seed(chosen.seed)
    files = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    text, held_out = sequences([file for file in files if file not in files[::10]]), sequences(files[::10])
    held_out = held_out[:: len(held_out) // 1024][:1024]
    batch_size, steps = ROWS * chosen.shards, chosen.epochs * EPOCH_STEPS
    loader = DataLoader(text, batch_size, sampler=RandomSampler(text, num_samples=EPOCH_STEPS * batch_size))
    model = new_model()
    optimizer = torch.optim.AdamW(model.parameters(), RATE, fused=True)
    scheduler = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / WARMUP_STEPS, (1 + math.cos(math.pi * step / steps)) / 2)
    )
    local = LocalSteps(chosen.local_steps, chosen.bits, *chosen.outer) if chosen.local_steps > 1 else 1
    run = join(model, optimizer, scheduler, shards=chosen.shards, local_steps=local)
    print(json.dumps({"joined": time.time()}), flush=True)
    for epoch in run.epochs(chosen.epochs):
        for step in run.steps(loader):
            for rows in step:
                step.backward(loss_of(model, rows))
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if run.is_main:
            with torch.no_grad():
                loss = loss_of(model, held_out).item()
            print(json.dumps({"step": (epoch + 1) * EPOCH_STEPS, "loss": loss, "time": time.time()}), flush=True)
    print(json.dumps({"digest": run.digest().hex()}), flush=True)


if __name__ == "__main__":
    main()
