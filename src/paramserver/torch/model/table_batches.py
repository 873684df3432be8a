"""The rows of a table as the inputs and the labels of a module."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from paramserver.models.batches import Batch
from paramserver.models.framework_model import check_table_batch
from paramserver.torch.model.outputs import THRESHOLDS, OutputKind, has_one_number_per_row
from paramserver.wire.errors import DataError

#: What `Embedding`, `EmbeddingBag` and `StandIn` say about an index that is too large, or is not an integer.
_BEYOND_EMBEDDING = re.compile(r"out of range in self|num_embeddings|not in the valid range|, which has \d+ rows")
_FLOAT_INDICES = re.compile(r"'indices' to have one of the following scalar types|int64 or int32 is expected")
#: What `Linear` says about inputs of another width.
_OTHER_WIDTH = "shapes cannot be multiplied"


class TableInputs(NamedTuple):
    """The arguments of `forward`. Without `data.hash`, there are only numbers."""

    #: int64, shape (n, hashed columns), in the order of `data.hash`.
    keys: torch.Tensor | None
    #: In the job's dtype, shape (n, features).
    numbers: torch.Tensor | None
    #: The columns beside the hashed ones, for error messages.
    number_names: str = ""


def table_inputs(batch: Batch) -> TableInputs:
    """Return the features of a batch as new tensors.

    Raises:
        ModelError: as `check_table_batch`.
    """
    check_table_batch(batch)
    columns = batch.hashed
    if columns is None:
        return TableInputs(None, torch.from_numpy(np.array(batch.x)))
    keys = _columns_as_tensor(batch.x, columns.keys, np.int64)
    if not columns.numbers:
        return TableInputs(keys, None)
    numbers = _columns_as_tensor(batch.x, columns.numbers, batch.y.dtype)
    return TableInputs(keys, numbers, ", ".join(map(repr, columns.number_names)))


def _columns_as_tensor(x: NDArray[Any], columns: list[int], dtype: Any) -> torch.Tensor:
    return torch.from_numpy(x.take(columns, axis=1).astype(dtype))


def explain_error(error: Exception, inputs: TableInputs) -> str:
    """Return what a module's error means for a table; empty if it may have nothing to do with the table."""
    text = str(error)
    if _FLOAT_INDICES.search(text):
        return f"an embedding got floats: {text}. Name the columns of ids in `hash`, to get them as int64 keys"
    if inputs.keys is not None and _BEYOND_EMBEDDING.search(text):
        return (
            f"a key is beyond the size of an embedding: {text}. The keys of hashed columns are whole numbers below "
            '2**53: use Embedding(2**53, dim, sparse=True, device="meta"), or look up keys % num_embeddings'
        )
    if inputs.number_names and _OTHER_WIDTH in text:
        return (
            f"a layer got inputs of another size: {text}. The module gets the columns {inputs.number_names:.200} as "
            "numbers. If it does not expect them all, leave some out with `ignore`"
        )
    return ""


def table_labels(batch: Batch, kind: OutputKind) -> torch.Tensor:
    """Return the labels of a batch: int64 if they are whole numbers or the loss needs classes, and otherwise floats.

    Raises:
        DataError: if the loss would silently learn nonsense from them.
    """
    labels = batch.whole_labels if batch.kind == "classes" else batch.y
    if kind == "values" and batch.classes:
        raise DataError("the label is text, but this is a regression loss: use a loss such as CrossEntropyLoss")
    if kind in THRESHOLDS and batch.classes > 2:
        raise DataError(f"the label has {batch.classes} classes, but a binary loss needs two: use CrossEntropyLoss")
    if kind in THRESHOLDS and (wrong := labels[(labels < 0) | (labels > 1)]).size:
        raise DataError(f"a label is {wrong[0]:g}, but a binary loss needs labels from 0 to 1: write them as 0 and 1")
    if kind == "classes" and labels.ndim == 1 and labels.dtype.kind == "f":
        if (wrong := labels[labels % 1 > 0]).size:
            raise DataError(f"a label is {wrong[0]:g}, but the loss needs class numbers: for values, use MSELoss")
        labels = batch.whole_labels
    return torch.from_numpy(np.array(labels))


def fitted_labels(labels: torch.Tensor, output: torch.Tensor, kind: OutputKind) -> torch.Tensor:
    """Return a table's labels with the type and the shape that a loss needs for this output.

    The user's own loss gets floats if the module has a single output. Their shape stays (n,).
    """
    if kind == "classes" or (kind == "unknown" and not has_one_number_per_row(output)):
        return labels
    labels = labels.to(torch.promote_types(output.dtype, torch.float32))
    # Without this, MSELoss would compare every output with every label.
    return labels[:, None] if kind != "unknown" and output.shape == (*labels.shape, 1) else labels
