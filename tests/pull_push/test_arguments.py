"""Arguments as users have them: PyTorch's tensors, Python integers as keys, and environment variables."""

from __future__ import annotations

import subprocess
import sys
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd
import pytest

import paramserver as ps
from paramserver.pull_push.arrays import checked_keys
from tests.support.workloads.counting import ONE, connect, in_thread


@pytest.mark.parametrize(
    "keys", [[5, 2**63 + 1], [[-1, 2**64 - 2], [0, -(2**63)]], (np.uint64(2**63 + 1), np.int64(-3)), 2**64 - 1]
)
def test_python_integers_keep_all_64_bits(keys: Any) -> None:
    expected = np.vectorize(lambda key: int(key) - 2**64 * (int(key) >= 2**63), [np.int64])(np.array(keys, object))
    np.testing.assert_array_equal(checked_keys("t", keys), expected, strict=True)


@pytest.mark.parametrize(
    ("keys", "told"),
    [([1, 2**64], "more than 64 bits"), ([-(2**63) - 1], "more than 64 bits"), ([1, 2.0], "must be 64-bit integers")],
)
def test_other_keys_are_refused(keys: list[Any], told: str) -> None:
    with pytest.raises(ps.ModelError, match=told):
        checked_keys("t", keys)


@pytest.mark.parametrize(
    "ids",
    [
        ["u1", "u2"],
        np.array(["u1", "u2"]),
        [b"\xff", b"u2"],
        np.array(["u1", 2], object),
        pd.Series(["u1", None]),
        pd.Categorical(["u1", "u2"]),
        [0.5, np.nan],
        [("u", 1), ("u", 2)],
        [UUID(int=1), UUID(int=2)],
        {"u1", "u2"},
    ],
    ids=lambda ids: type(ids).__name__,
)
def test_other_ids_lead_to_hash_keys(ids: Any) -> None:
    with pytest.raises(ps.ModelError, match=r"ps\.hash_keys\('t', ids\).*str\(\).*Python's hash\(\)") as error:
        checked_keys("t", ids)
    assert "whole numbers" not in str(error.value)
    assert len({*checked_keys("t", ps.hash_keys("t", [*map(str, ids)]))}) == 2


def test_floats_are_to_be_cast_only_if_they_are_exact() -> None:
    with pytest.raises(ps.ModelError, match=r"whole numbers, so convert them with np\.asarray\(keys, np\.int64\)"):
        checked_keys("t", np.float32([1, 2**23]))
    with pytest.raises(ps.ModelError, match="may have lost digits"):
        checked_keys("t", np.float32([1, 2**25]))


def test_a_column_of_objects_may_hold_integers() -> None:
    assert checked_keys("t", pd.Series([5, 2**64 - 1], dtype=object)).tolist() == [5, -1]


def test_the_keys_of_start_lead_to_hash_keys() -> None:
    with pytest.raises(ps.RequestError, match=r"ps\.hash_keys\('w', ids\)"):
        ps.train("linear_regression", "builtin:diabetes", start={"w.keys": ["u1"], "w.rows": [[0.0]]}, workers=0)


def test_a_module_trains_as_in_a_plain_pytorch_loop(address: str, torch: Any) -> None:
    def new_model() -> Any:
        torch.manual_seed(0)
        return torch.nn.Sequential(torch.nn.Embedding(5, 3, sparse=True), torch.nn.Linear(3, 1))

    def loss_of(model: Any, step: int) -> Any:
        model.zero_grad()
        loss = model(torch.tensor([step % 5, 1, 1])).square().mean()
        loss.backward()
        return loss

    plain = new_model()
    optimizer = torch.optim.SGD(plain.parameters(), 0.1)
    for step in range(10):
        loss_of(plain, step)
        optimizer.step()

    model = new_model()
    with connect(address, "module", init=model.named_parameters(), steps=10, learning_rate=0.1) as server:
        for step in server.steps():
            model.load_state_dict({name: torch.from_numpy(values) for name, values in server.pull().items()})
            loss = loss_of(model, step)
            server.push(((name, each.grad) for name, each in model.named_parameters()), samples=3, loss=loss)
        theta = server.pull()
    for name, expected in plain.state_dict().items():
        np.testing.assert_allclose(theta[name], expected, atol=1e-6)


def test_mistakes_with_a_module_are_named(address: str, torch: Any) -> None:
    model = torch.nn.BatchNorm1d(2)
    with pytest.raises(ps.RequestError, match=r"pass model\.named_parameters\(\)"):
        connect(address, "mistakes", init=model.state_dict())
    with pytest.raises(ps.RequestError, match=r"init 'w' cannot be converted.*BFloat16"):
        connect(address, "mistakes", init={"w": torch.zeros(2, dtype=torch.bfloat16)})
    with connect(address, "mistakes", init=model.named_parameters()) as server:
        next(server.steps())
        with pytest.raises(ps.ModelError, match=r"push its \.grad"):
            server.push(model.named_parameters())
        with pytest.raises(ps.ModelError, match="call backward"):
            server.push({name: each.grad for name, each in model.named_parameters()})


def test_variables_replace_the_address_the_name_the_rank_and_the_workers(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"SERVER": address, "NAME": "variables", "RANK": "1", "WORKERS": "2"}.items():
        monkeypatch.setenv(f"PARAMSERVER_{name}", value)

    def work(**rank: int) -> tuple[int | None, int]:
        with ps.connect(init={"w": np.zeros(2)}, steps=3, learning_rate=1, **rank) as server:  # type: ignore[arg-type]
            for _ in server.steps():
                server.push(ONE)
        return server.rank, server.workers

    other = in_thread(work, rank=0)
    assert (work(), other.result()) == ((1, 2), (0, 2))
    assert ps.read()["w"][0] == ps.read(address, "variables")["w"][0] == 3


@pytest.mark.parametrize("arguments", [{}, {"name": "n", "workers": 2}])
def test_a_missing_name_or_rank_names_the_command_that_gives_them(arguments: dict[str, Any]) -> None:
    with pytest.raises(ps.RequestError, match="paramserver launch --processes"):
        ps.connect(init={"w": 0.0}, **arguments)


@pytest.mark.parametrize(("name", "rule"), [("search", {"optimizer": "lbfgs"}), ("target", {"target_loss": 0.1})])
def test_a_job_that_ends_by_its_own_rule_logs_no_warning(
    address: str, caplog: pytest.LogCaptureFixture, name: str, rule: dict[str, Any]
) -> None:
    with ps.connect(address, name, init={"w": 1.0}, workers=1, rank=0, steps=10_000, **rule) as server:
        for _ in server.steps():
            w = server.pull()["w"]
            server.push({"w": w}, loss=w**2 / 2)
        assert "10000" not in server.reason
    assert not caplog.records


@pytest.mark.ci
def test_a_worker_and_a_reader_import_no_pyarrow(address: str) -> None:
    code = f"""
import sys
import paramserver as ps
with ps.connect({address!r}, "light", init={{"w": 0.0}}, workers=1, rank=0, steps=1) as server:
    for _ in server.steps():
        server.push(server.pull())
ps.read({address!r}, "light")
sys.exit("pyarrow" in sys.modules)
"""
    assert subprocess.run([sys.executable, "-c", code], timeout=60).returncode == 0


@pytest.mark.parametrize(("name", "value"), [("rank", None), ("max_delay", 1), ("backup_workers", 1)])
def test_a_program_that_cannot_repeat_steps_refuses_settings_that_repeat_or_drop_them(name: str, value: Any) -> None:
    with pytest.raises(ps.RequestError, match=f"repeat=False cannot be combined with {name}"):
        ps.connect("127.0.0.1:1", "job", workers=2, repeat=False, **{"rank": 0, name: value})
