"""One rank of `benchmarks.ddp`: `ddp_loop.py WAY MODEL STEPS FOLDER`, where the way is `ddp` or `connect`.

Both ways train the same model with the same optimizer and the same number of examples in a step. Rank 0 appends the
time at which each step has ended to `FOLDER/steps.txt`.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

RANKS = 2

#: The examples of each rank in a step.
ROWS = 32

#: The vocabulary size of each transformer. The embedding of "table" has `sparse=True`.
WORDS = {"transformer": 2000, "embedding": 50_000, "table": 50_000}


def model_and_data(name: str, rows: int) -> tuple[Any, Any]:
    """Return a model and random data for it."""
    torch.manual_seed(0)
    if name in WORDS:
        encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 4, 512, batch_first=True), 4)
        embedding = nn.Embedding(WORDS[name], 128, sparse=name == "table")
        layers = [embedding, encoder, nn.Flatten(), nn.Linear(32 * 128, 10)]
        inputs = torch.randint(WORDS[name], (rows, 32))
    else:
        layers = [*(layer for _ in range(6) for layer in (nn.Linear(128, 128), nn.ReLU())), nn.Linear(128, 10)]
        inputs = torch.randn(rows, 128)
    return nn.Sequential(*layers), TensorDataset(inputs, torch.randint(10, (rows,)))


def with_ddp(model: Any, data: Any, folder: Path) -> Iterator[int]:
    """Train, and yield the rank after each step."""
    rank = int(os.environ["RANK"])
    distributed.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=RANKS)
    is_sparse = getattr(model[0], "sparse", False)
    optimizers = [torch.optim.AdamW(model[1:].parameters() if is_sparse else model.parameters())]
    if is_sparse:
        optimizers.append(torch.optim.SparseAdam(model[0].parameters()))
    # On a network, small buckets let DDP send during the backward pass. Within a machine, they only cost time.
    bucket_mb = sum(each.nbytes for each in model.parameters()) / 8 / 2**20 if "MASTER_ADDR" in os.environ else None
    wrapped = DistributedDataParallel(model, bucket_cap_mb=bucket_mb)
    for x, y in DataLoader(data, ROWS, sampler=DistributedSampler(data)):
        cross_entropy(wrapped(x), y).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        yield rank
    distributed.barrier()
    # A normal exit sometimes aborts, because a PyTorch thread is still running.
    os._exit(0)


def with_connect(model: Any, data: Any, _folder: Path) -> Iterator[int]:
    """Train, and yield the rank after each step."""
    from paramserver.torch import connect

    loader = DataLoader(data, RANKS * ROWS, shuffle=True)
    with connect(model, loader, epochs=1, optimizer="adamw", learning_rate=0.001) as run:
        for _ in run.epochs():
            for x, y in run.batches():
                loss = cross_entropy(model(x), y)
                loss.backward()
                run.push(loss)
                yield run.rank


def main() -> None:
    """Train, and record the steps."""
    way, name, steps, folder = sys.argv[1:]
    model, data = model_and_data(name, RANKS * ROWS * int(steps))
    with Path(folder, "steps.txt").open("a", encoding="ascii", buffering=1) as file:
        for rank in (with_ddp if way == "ddp" else with_connect)(model, data, Path(folder)):
            if rank == 0:
                file.write(f"{time.time()}\n")


if __name__ == "__main__":
    main()
