# The public names. Editors and type checkers read this file, and so does `__init__.py`.

from paramserver.api.load import load as load
from paramserver.api.read import read as read
from paramserver.api.train import train as train
from paramserver.client.connection.updates import Update as Update
from paramserver.client.connection.updates import Validation as Validation
from paramserver.client.privacy import Privacy as Privacy
from paramserver.client.privacy import noise_for as noise_for
from paramserver.estimators.scikit_learn import Classifier as Classifier
from paramserver.estimators.scikit_learn import Regressor as Regressor
from paramserver.lab.comparing.compare import compare as compare
from paramserver.lab.comparing.comparison import Comparison as Comparison
from paramserver.lab.planner.planning import Plan as Plan
from paramserver.lab.planner.planning import plan as plan
from paramserver.lab.plot import plot as plot
from paramserver.lab.plot import plot_staleness as plot_staleness
from paramserver.lab.simulation import Moment as Moment
from paramserver.lab.simulation import SimulatedWorker as SimulatedWorker
from paramserver.lab.simulation import simulate as simulate
from paramserver.launch.local.cluster import LocalCluster as LocalCluster
from paramserver.launch.ray_cluster import RayCluster as RayCluster
from paramserver.models.batches import Batch as Batch
from paramserver.models.model import Model as Model
from paramserver.pull_push.connect import connect as connect
from paramserver.pull_push.connection import Connection as Connection
from paramserver.tabular.hash_keys import hash_keys as hash_keys
from paramserver.training.client import Client as Client
from paramserver.training.results.result import Result as Result
from paramserver.training.results.trained_model import TrainedModel as TrainedModel
from paramserver.wire.errors import DataError as DataError
from paramserver.wire.errors import JobError as JobError
from paramserver.wire.errors import JobFailed as JobFailed
from paramserver.wire.errors import ModelError as ModelError
from paramserver.wire.errors import NotAllowed as NotAllowed
from paramserver.wire.errors import ParamserverError as ParamserverError
from paramserver.wire.errors import RequestError as RequestError
from paramserver.wire.errors import RolledBack as RolledBack
from paramserver.wire.errors import StateError as StateError
from paramserver.wire.errors import Unreachable as Unreachable
from paramserver.wire.job.schema import Job as Job
from paramserver.wire.tensors.embeddings import Table as Table

__version__: str
