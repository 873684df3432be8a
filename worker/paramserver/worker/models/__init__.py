"""The methods that every model has, and how models are loaded, scored and warm-started."""

from paramserver.worker.models.embeddings import declared_tables, with_rows
from paramserver.worker.models.frameworks.framework_model import reads_examples
from paramserver.worker.models.loading import load_model
from paramserver.worker.models.model import Model, classifies, evaluate, loss_of, metrics

__all__ = [
    "Model",
    "classifies",
    "declared_tables",
    "evaluate",
    "load_model",
    "loss_of",
    "metrics",
    "reads_examples",
    "with_rows",
]
