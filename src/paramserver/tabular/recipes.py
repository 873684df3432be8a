"""The problem that each built-in model solves: its penalty, and how its features and labels are encoded.

Nothing here reads the mode, the batch size, the length of the training, the shards or the optimizer's name. Those
decide how the problem is solved, see `solvers`. A key that the user has set always stays as it is.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib.util import find_spec
from typing import Any

from paramserver.models.built_in import BUILT_IN
from paramserver.tabular.columns.column_roles import ALL_FEATURES
from paramserver.wire.errors import JobError
from paramserver.wire.job.keywords import Sections
from paramserver.wire.job.schema import DataSection, Job
from paramserver.wire.statistics.labels import MAX_CATEGORIES

#: The built-in models for click data. By default, they learn example by example.
CLICK_MODELS = frozenset({"sparse_logistic_regression", "factorization_machine"})
LINEAR_MODELS = frozenset({"linear_regression", "logistic_regression", "softmax_regression"})
#: Built-in models with a weight for each feature.
DENSE_MODELS = LINEAR_MODELS | {"mlp"}
#: The penalty `alpha` of a linear classifier. It matches scikit-learn's LogisticRegression.
CLASSIFIER_ALPHA = 0.5
#: The penalty `alpha` of a linear regression. It only makes the solution unique if features are collinear.
REGRESSION_ALPHA = 0.001
#: The penalty `l2` of a matrix factorization: users and items with few ratings stay near the mean.
FACTORIZATION_L2 = 0.1
#: The number of factors of a matrix factorization.
FACTORIZATION_RANK = 16
#: The options of a model that penalise large weights.
_PENALTIES = frozenset({"l2", "alpha"})


def apply_recipe(sections: Sections, use: str, is_sparse: bool, earlier: Job | None) -> None:
    """Fill in the keys that define the problem.

    Args:
        sections: the settings of the user.
        use: the name of a built-in model; any other name has no recipe.
        is_sparse: whether the features are sparse.
        earlier: the job of the model that training starts from.
    """
    data = sections["data"]
    if earlier is not None:
        # Inherit the scaling: the earlier model's parameters only fit data that is scaled in the same way.
        data.setdefault("standardize", earlier.data.standardize and sections.get("privacy") is None)
        if earlier.task.use == use and use in BUILT_IN:
            sections["task"]["options"] = _inherit_options(sections["task"].get("options", {}), earlier.task.options)
    if use == "matrix_factorization":
        # Each feature column is one side of the (user, item) pairs.
        data.setdefault("hash", [ALL_FEATURES])
        data.setdefault("max_categories", MAX_CATEGORIES)
        options = sections["task"].setdefault("options", {})
        options.setdefault("l2", FACTORIZATION_L2)
        options.setdefault("rank", FACTORIZATION_RANK)
    if use in CLICK_MODELS and data.get("hash"):
        data.setdefault("standardize", True)
    if use not in DENSE_MODELS or data.get("hash"):
        return
    if use in LINEAR_MODELS and find_spec("scipy"):
        # Allow many categories: such rows are stored sparsely, so they cost no extra time or memory.
        data.setdefault("max_categories", MAX_CATEGORIES)
    if sections.get("privacy") is not None:
        # Skip scaling and the penalty: means and deviations would leak rows, and the penalty needs the exact row count.
        return
    options = sections["task"].get("options", {})
    is_poisson = options.get("loss") == "poisson"
    if use in ("linear_regression", "mlp") and options.get("output") != "classes" and not is_poisson:
        # `standardize = false` asks for the data exactly as it is.
        default = data.get("standardize", True) if earlier is None else earlier.data.standardize_label
        data.setdefault("standardize_label", default)
    # Do not standardise sparse data, such as text features, which is usually weighted already.
    data.setdefault("standardize", not is_sparse)
    # A job that was read from JSON sets every key. If it names no penalty, it has none.
    is_complete = DataSection.model_fields.keys() <= data.keys()
    if use in LINEAR_MODELS and _PENALTIES.isdisjoint(options) and not is_complete:
        alpha = CLASSIFIER_ALPHA
        if use == "linear_regression":
            alpha = 0.0 if is_poisson else REGRESSION_ALPHA
        sections["task"]["options"] = {**options, "alpha": alpha}


def _inherit_options(options: Mapping[str, Any], earlier: Mapping[str, Any]) -> dict[str, Any]:
    """Fill in `options` from the earlier model, except for penalties, so that its parameters keep their meaning.

    Raises:
        JobError: if the parameters do not fit the loss that the user has named.
    """
    before = earlier.get("loss", "squared")
    loss = options.get("loss", before)
    if loss != before:
        raise JobError(
            f"loss = {loss!r} cannot start from a model that was trained with loss = {before!r}, whose parameters "
            "mean something else: leave out loss, or train without start"
        )
    return {name: value for name, value in earlier.items() if name not in _PENALTIES} | dict(options)
