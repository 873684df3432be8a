"""Train numpy models on several processes or machines.

    import paramserver as ps

    result = ps.train("mlp", (X, y), epochs=20)
    result.predict(X_new)

The names in `__all__` are the public interface. Every other module may change between versions.
"""

from importlib import import_module
from importlib.metadata import version
from pkgutil import extend_path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from paramserver.client.client import AppliedGradient, Checkpoint, Client, Origin, Point, Update, Validation
    from paramserver.client.comparing.compare import compare
    from paramserver.client.comparing.comparison import Comparison
    from paramserver.client.estimators import Classifier, Regressor
    from paramserver.client.local.cluster import LocalCluster
    from paramserver.client.loggers import MLflowLogger, TensorBoardLogger
    from paramserver.client.pictures.figure import plot
    from paramserver.client.planner.planning import Plan, plan
    from paramserver.client.planner.speed import Network
    from paramserver.client.privacy import Privacy, noise_for
    from paramserver.client.ray_cluster import RayCluster
    from paramserver.client.result import Result
    from paramserver.client.simulation import Moment, SimulatedWorker, simulate
    from paramserver.client.train_call import train
    from paramserver.client.trained_model import TrainedModel, load
    from paramserver.client.training import resume
    from paramserver.server.job.timeline import Span
    from paramserver.wire.embeddings import Table
    from paramserver.wire.errors import (
        Busy,
        DataError,
        JobError,
        JobFailed,
        ModelError,
        NotFinite,
        NotReady,
        NotSaved,
        ParamserverError,
        ProtocolError,
        RequestError,
        StateError,
        Unreachable,
    )
    from paramserver.wire.job import Job
    from paramserver.worker.models.model import Model
    from paramserver.worker.shards.batches import Batch
    from paramserver.worker.worker import Step, Worker

    __version__: str

__all__ = [
    "AppliedGradient",
    "Batch",
    "Busy",
    "Checkpoint",
    "Classifier",
    "Client",
    "Comparison",
    "DataError",
    "Job",
    "JobError",
    "JobFailed",
    "LocalCluster",
    "MLflowLogger",
    "Model",
    "ModelError",
    "Moment",
    "Network",
    "NotFinite",
    "NotReady",
    "NotSaved",
    "Origin",
    "ParamserverError",
    "Plan",
    "Point",
    "Privacy",
    "ProtocolError",
    "RayCluster",
    "Regressor",
    "RequestError",
    "Result",
    "SimulatedWorker",
    "Span",
    "StateError",
    "Step",
    "Table",
    "TensorBoardLogger",
    "TrainedModel",
    "Unreachable",
    "Update",
    "Validation",
    "Worker",
    "__version__",
    "compare",
    "load",
    "noise_for",
    "plan",
    "plot",
    "resume",
    "simulate",
    "train",
]

# The source roots protos/, wire/, data/, server/ and worker/ hold the other parts of this package.
__path__ = extend_path(__path__, __name__)

#: Modules with public names, those that load fast first.
_MODULES = (
    "paramserver.wire.errors",
    "paramserver.wire.job",
    "paramserver.wire.embeddings",
    "paramserver.worker.shards.batches",
    "paramserver.worker.models.model",
    "paramserver.worker.worker",
    "paramserver.client.client",
    "paramserver.client.privacy",
    "paramserver.client.loggers",
    "paramserver.client.local.cluster",
    "paramserver.client.ray_cluster",
    "paramserver.client.training",
    "paramserver.client.train_call",
    "paramserver.client.trained_model",
    "paramserver.client.simulation",
    "paramserver.client.pictures.figure",
    "paramserver.client.planner.speed",
    "paramserver.client.planner.planning",
    "paramserver.client.comparing.compare",
)
#: Names in modules that need an extra.
_OPTIONAL = dict.fromkeys(("Classifier", "Regressor"), "paramserver.client.estimators")


def __dir__() -> list[str]:
    return __all__


# A type checker that saw this function would accept any name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        """Import a public name on first use: a server process imports this package too and needs none of them."""
        if name == "__version__":
            return version("paramserver")
        if name in _OPTIONAL:
            return getattr(import_module(_OPTIONAL[name]), name)
        if name in __all__:
            for module in map(import_module, _MODULES):
                if hasattr(module, name):
                    globals()[name] = getattr(module, name)
                    return globals()[name]
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
