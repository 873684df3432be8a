"""Every optimizer, compared with the results of torch.optim and optax for the same gradients."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from paramserver.models.loading.access import Access
from paramserver.models.loading.user_code import load_object
from paramserver.server.engine.events import GradientHeader
from paramserver.server.partition.optimizers import StepInfo, make_optimizer, slice_state
from paramserver.server.partition.store import Store
from paramserver.wire.errors import JobError
from paramserver.wire.job.methods import Methods
from paramserver.wire.job.optimizer_section import OptimizerSection
from paramserver.wire.job.schema import Job
from paramserver.wire.job.schema_errors import EXAMPLES
from paramserver.wire.tensors.layout import Layout
from tests.support.workloads.compressors import METHODS

with np.load(Path(__file__).parent / "golden" / "optimizers.npz") as _archive:
    GOLDEN = dict(_archive)
ABOUT = json.loads(str(GOLDEN["about"]))
BUILT_IN = [case for case, options in ABOUT["cases"].items() if ("optimizer.name", options["name"]) not in EXAMPLES]


@pytest.mark.parametrize("case", BUILT_IN)
def test_a_hundred_steps_agree_with_another_library(case: str) -> None:
    section = OptimizerSection(**ABOUT["cases"][case])
    optimizer = make_optimizer(section)
    theta = GOLDEN["theta"].copy()
    state = optimizer.init(theta.size, theta.dtype)
    scratch = np.empty((optimizer.scratch_rows, theta.size))
    first = ABOUT["sizes"][0]
    path = []
    for number, gradient in enumerate(GOLDEN["gradients"].copy(), 1):
        for cut in (slice(0, first), slice(first, theta.size)):
            step = StepInfo(number, section.learning_rate)
            part = slice_state(state, cut.start, cut.stop)
            optimizer.update(theta[cut], gradient[cut], part, step, scratch)
        path.append(theta.copy())
    found = np.stack(path)[np.array(ABOUT["after_steps"]) - 1]
    np.testing.assert_allclose(found, GOLDEN[f"path/{case}"], rtol=1e-10, atol=1e-12)


@pytest.mark.parametrize("case", [case for case in ABOUT["cases"] if case not in BUILT_IN])
def test_the_examples_agree_with_optax_when_a_server_runs_them(case: str) -> None:
    options = ABOUT["cases"][case]
    method = load_object(EXAMPLES["optimizer.name", options["name"]], Access.unrestricted(METHODS), JobError)()
    vars(method).update(options)
    optimizer = {"name": "golden:Example", "learning_rate": options["learning_rate"]}
    job = Job.from_dict({"task": {"use": "m"}, "data": {"source": "d", "shards": 1}, "optimizer": optimizer})
    layout = Layout([(name, (size,)) for name, size in zip("ab", ABOUT["sizes"], strict=True)], "float64")
    store = Store(job, Methods(optimizer=method), layout, [GOLDEN["theta"]], total_steps=100)
    for step, gradient in enumerate(GOLDEN["gradients"]):
        store.hold_vector(0, gradient)
        store.apply(step + 1, step + 1, [GradientHeader("w", 0, 1, step, step, 1, 1.0)])
    np.testing.assert_allclose(store.theta, GOLDEN[f"path/{case}"][-1], rtol=1e-10, atol=1e-12)
