"""The models and readers that higher layers offer to a job, as `module:Name`. The core names them nowhere else.

Each is imported when a job needs it, so a job with its own model and examples imports none of them.
"""

#: The models that `task.use` can name.
BUILT_IN = {
    "linear_regression": "paramserver.tabular.models.linear:LinearRegression",
    "logistic_regression": "paramserver.tabular.models.linear:LogisticRegression",
    # Textbooks use this name if there are more than two classes.
    "softmax_regression": "paramserver.tabular.models.linear:LogisticRegression",
    "mlp": "paramserver.tabular.models.mlp:Mlp",
    "sparse_logistic_regression": "paramserver.tabular.models.sparse:SparseLogisticRegression",
    "factorization_machine": "paramserver.tabular.models.sparse:FactorizationMachine",
    "matrix_factorization": "paramserver.tabular.models.matrix_factorization:MatrixFactorization",
}
#: The `Dataset` for all data that the model does not read itself.
TABLE_DATASET = "paramserver.tabular.shards.dataset:TableDataset"
#: Returns the features and labels of a .npz file, for a model that reads its examples itself.
READ_ARRAYS = "paramserver.tabular.readers.formats:read_arrays"
#: Opens the `EarlierModel` that `task.start` names.
OPEN_EARLIER_MODEL = "paramserver.tabular.warm_start:open_start"
#: Reads the `EarlierState` of the run that `task.start` names.
READ_EARLIER_STATE = "paramserver.training.directory.earlier_state:read_earlier_state"
