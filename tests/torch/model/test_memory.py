"""Training a module makes no unnecessary copies of its tensors, and still keeps their initial values."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="needs PyTorch: make test-all")

from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402

from paramserver.models.batches import Batch  # noqa: E402
from paramserver.models.loading import session_objects  # noqa: E402
from paramserver.torch import Model  # noqa: E402
from paramserver.torch.model.module import TorchModule  # noqa: E402
from paramserver.torch.model.state import set_state  # noqa: E402

ROWS, DIM = 20_000, 64
#: Bytes of the one large tensor that every module here has.
LARGE = 4 * ROWS * DIM
LOSS = torch.nn.MSELoss()


class Allocations(TorchDispatchMode):  # type: ignore[misc]
    """Counts the large tensors that PyTorch allocates, which `tracemalloc` does not see."""

    count = 0

    def __torch_dispatch__(self, function: Any, _types: Any, arguments: Any = (), named: Any = None) -> Any:
        found = function(*arguments, **named or {})
        is_new = not any(each.alias_info for each in function._schema.returns)
        self.count += is_new and isinstance(found, torch.Tensor) and _takes_much_memory(found)
        return found


def _takes_much_memory(tensor: Any) -> bool:
    return not tensor.is_sparse and not tensor.is_meta and tensor.nbytes >= LARGE


def copies_made_by(work: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        with Allocations() as allocations:
            work()
        return int(allocations.count + tracemalloc.get_traced_memory()[1] // LARGE)
    finally:
        tracemalloc.stop()


def build(sparse: bool = False, frozen: bool = False) -> Any:
    rows = torch.nn.Embedding(ROWS, DIM, sparse=sparse).requires_grad_(not frozen)
    return torch.nn.Sequential(rows, torch.nn.Linear(DIM, 1))


def as_on_a_worker(module: Any, folder: Path) -> Any:
    return session_objects.read(session_objects.write(folder, "model", TorchModule(module, LOSS)))


def steps_of(model: Any) -> Callable[[], None]:
    """Return a function that evaluates and takes two steps, at parameters other than the initial ones."""
    rows = np.arange(8)
    batch = Batch(rows, rows, examples=model.examples((torch.arange(8), torch.ones(8, 1))))
    theta = {name: values + 1 for name, values in model.init(None, None).items()}
    of_step = theta | {name: theta[name][rows] for name in model.tables()}

    def run() -> None:
        for _ in range(2):
            model.evaluate(theta, batch)
            assert np.isfinite(model.loss_and_grad(of_step, batch)[0])

    return run


@pytest.fixture(autouse=True, scope="module")
def _imported() -> None:
    """PyTorch imports much of itself at the first operation in a dispatch mode."""
    with Allocations():
        torch.ones(1)


@pytest.mark.parametrize(
    ("options", "copies"),
    [({}, 2), ({"sparse": True}, 0), ({"frozen": True}, 0)],
    ids=["a gradient for each step", "nothing of a table", "nothing of frozen parameters"],
)
def test_a_worker_allocates_only_the_necessary_copies(options: dict[str, bool], copies: int, tmp_path: Path) -> None:
    module = build(**options)
    model = as_on_a_worker(module, tmp_path)
    assert copies_made_by(steps_of(model)) == copies
    for name, values in model.init(None, None).items():
        np.testing.assert_array_equal(values, module.state_dict()[name])


def test_the_table_of_a_model_in_a_job_file_is_never_copied_and_keeps_its_values() -> None:
    model = Model(lambda: build(sparse=True), LOSS)
    before = model.init(None, None)
    assert copies_made_by(steps_of(model)) == 0
    np.testing.assert_equal(model.init(None, None), before)
    model.release()
    np.testing.assert_equal(model.init(None, None), before)


def test_a_trained_table_reaches_the_result_and_the_module_without_a_copy() -> None:
    module = build(sparse=True)
    model = TorchModule(module, LOSS)
    theta = {name: values + 1 for name, values in model.init(None, None).items()}  # type: ignore[arg-type]
    rows = theta.pop("0.weight")
    rows.flags.writeable = False
    theta |= {"0.weight.keys": np.arange(ROWS), "0.weight.rows": rows}

    def finish() -> None:
        model.init(None, None)  # type: ignore[arg-type]
        state = model.whole_theta(theta, 1)
        assert state["0.weight"] is rows
        assert state["1.weight"] is theta["1.weight"]
        set_state(module, state)
        model.keep_copy()

    assert copies_made_by(finish) == 0
    np.testing.assert_array_equal(module[0].weight.detach(), rows)


def test_parameters_that_have_changed_since_they_were_loaded_are_restored_as_they_were(tmp_path: Path) -> None:
    model = as_on_a_worker(build(), tmp_path)
    model._module[0].weight.data[-1, -1] = 7
    steps_of(model)()
    model.release()
    assert model.init(None, None)["0.weight"][-1, -1] == 7
