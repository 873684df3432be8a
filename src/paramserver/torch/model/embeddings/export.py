"""Turns the tables of a model that was trained on the meta device into the weights of an ordinary module."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch

from paramserver.models.embeddings import StoredTable, with_stored_tables
from paramserver.models.model import Params
from paramserver.system.mapped_files import row_blocks
from paramserver.torch.model.embeddings.weights import is_created_on_meta
from paramserver.wire.errors import ModelError
from paramserver.wire.tensors.embeddings import Table, tensor_names
from paramserver.wire.tensors.layout import Array


def with_whole_weights(module: torch.nn.Module, theta: Params, scales: Mapping[str, float], seed: int) -> Params:
    """Return θ with a whole weight instead of each table for which the module has an ordinary embedding.

    Rows that training never saw get their initial values, so the module predicts what the trained model does.

    Args:
        module: the module that θ is loaded into.
        theta: the saved parameters.
        scales: the `Table.scale` of each weight that was trained on the meta device.
        seed: the seed of the job.

    Raises:
        ModelError: if a key is beyond the size of its embedding.
    """
    parameters = dict(module.named_parameters())
    tables = {
        name: Table(theta[rows].shape[1], float(scale))
        for name, scale in scales.items()
        if name in parameters and not is_created_on_meta(parameters[name]) and (rows := tensor_names(name)[1]) in theta
    }
    converted = with_stored_tables(tables, theta, seed)
    for name in tables:
        layer = module.get_submodule(name.rpartition(".")[0])
        converted[name] = _whole_weight(converted[name], len(parameters[name]), getattr(layer, "padding_idx", None))
    return converted


def _whole_weight(stored: StoredTable, size: int, padding: int | None) -> Array:
    if stored.keys.size and stored.keys[-1] >= size:
        keys, rows = tensor_names(stored.name)
        raise ModelError(
            f"{stored.name} was trained with keys up to {stored.keys[-1]}, but this embedding has {size} rows. Create "
            f'it as in training, or with device="meta". To use the rows elsewhere, read {keys!r} and {rows!r} of the '
            "model's theta"
        )
    weight = np.empty((size, stored.table.dim), stored.rows.dtype)
    for block in row_blocks(weight):
        weight[block] = stored[np.arange(*block.indices(size))]
    if padding is not None:
        weight[padding] = 0
    return weight
