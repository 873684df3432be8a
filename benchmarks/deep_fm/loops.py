"""The example's DeepFM in a plain PyTorch loop, with an ordinary embedding or with TorchRec. Both use one thread."""

from __future__ import annotations

import runpy
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import torch

from benchmarks.page import ROOT

EXAMPLE = ROOT / "examples" / "deep_fm.py"
LABEL = "clicked"
LEARNING_RATE = 0.1
BATCH_SIZE = 1024


class Outcome(NamedTuple):
    """What a loop has achieved."""

    log_loss: float
    #: The processor time of an epoch after the first.
    epoch_s: float


def new_module(ids: int, seed: int) -> Any:
    """Return the example's module for this number of columns."""
    torch.manual_seed(seed)
    return runpy.run_path(str(EXAMPLE))["DeepFM"](ids)


def run_loop(train: pd.DataFrame, test: pd.DataFrame, epochs: int, seed: int, with_torchrec: bool = False) -> Outcome:
    """Train on tables whose columns are ids, except `LABEL`. The ids are numbered beforehand, which is not timed."""
    ids = pd.concat([train, test]).drop(columns=LABEL)
    codes, distinct = pd.factorize(np.column_stack([name + "=" + ids[name].astype(str) for name in ids]).ravel())
    keys, test_keys = torch.from_numpy(codes.reshape(ids.shape)).split([len(train), len(test)])
    labels, test_labels = (torch.tensor(each[LABEL].to_numpy(), dtype=torch.float32) for each in (train, test))
    torch.set_num_threads(1)
    module = new_module(ids.shape[1], seed)
    loss = torch.nn.BCEWithLogitsLoss()
    with (_torchrec_table if with_torchrec else _plain_table)(module, len(distinct)) as parameters:
        optimizer = torch.optim.Adagrad(parameters, LEARNING_RATE)
        ends = []
        for _ in range(epochs):
            for rows in torch.randperm(len(keys)).split(BATCH_SIZE):
                optimizer.zero_grad()
                loss(module(keys[rows]), labels[rows]).backward()
                optimizer.step()
            ends.append(time.process_time())
        with torch.no_grad():
            return Outcome(float(loss(module(test_keys), test_labels)), (ends[-1] - ends[0]) / (epochs - 1))


@contextmanager
def _plain_table(module: Any, rows: int) -> Iterator[list[Any]]:
    """Give the module an ordinary sparse embedding, and yield the parameters for the optimizer."""
    limit = 3**0.5 * module.table.initial_std
    module.table = torch.nn.Embedding(rows, module.table.embedding_dim, sparse=True)
    torch.nn.init.uniform_(module.table.weight, -limit, limit)
    with torch.sparse.check_sparse_tensor_invariants(False):
        yield [*module.parameters()]


@contextmanager
def _torchrec_table(module: Any, rows: int) -> Iterator[list[Any]]:
    """Like `_plain_table`, with a table of TorchRec that applies Adagrad during the backward pass."""
    import torchrec
    from torch import distributed
    from torch.distributed.optim import _apply_optimizer_in_backward

    dim = module.table.embedding_dim
    limit = 3**0.5 * module.table.initial_std
    config = torchrec.EmbeddingConfig(
        name="table",
        num_embeddings=rows,
        # The fused kernels need a multiple of four.
        embedding_dim=dim + -dim % 4,
        feature_names=["ids"],
        weight_init_min=-limit,
        weight_init_max=limit,
    )
    collection = torchrec.EmbeddingCollection([config], device=torch.device("meta"))
    _apply_optimizer_in_backward(torch.optim.Adagrad, collection.parameters(), {"lr": LEARNING_RATE})
    with tempfile.TemporaryDirectory() as folder:
        distributed.init_process_group("gloo", f"file://{folder}/store", world_size=1, rank=0)
        try:
            sharded = torchrec.distributed.DistributedModelParallel(collection, device=torch.device("cpu"))

            def look_up(keys: Any) -> Any:
                lengths = torch.full((len(keys),), keys.shape[1])
                features = torchrec.KeyedJaggedTensor(["ids"], keys.ravel(), lengths=lengths)
                return sharded(features)["ids"].values().reshape(*keys.shape, -1)[..., :dim]

            del module.table
            module.table = look_up
            yield [*module.parameters()]
        finally:
            distributed.destroy_process_group()
