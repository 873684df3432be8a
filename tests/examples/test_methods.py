"""Custom methods in separate files train in simulation, with processes and on a running server."""

from __future__ import annotations

import math
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import combinations
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.stats import trim_mean
from sklearn.datasets import load_digits

import paramserver as ps
from paramserver.models.loading.access import Access
from paramserver.models.loading.user_code import load_object
from paramserver.system.supervisor import LocalProcess
from paramserver.wire.job import methods
from paramserver.wire.job.schema_errors import EXAMPLES
from tests.support.processes.cluster import until
from tests.support.processes.gate import Gate, slow_model

METHODS = Path(__file__).parents[2] / "examples/methods"
X = np.random.default_rng(0).normal(size=(400, 5))
Y = X @ np.arange(5.0)
LINE: dict[str, Any] = {"shards": 4, "optimizer": "sgd", "learning_rate": 0.1, "batch_size": 40, "steps": 60}

MEDIAN = {"aggregate": "geometric_median.py:GeometricMedian"}
KRUM, MULTI_KRUM, TRIMMED = "krum.py:Krum", "krum.py:MultiKrum", "trimmed_mean.py:TrimmedMean"
AWARE = {"optimizer": "staleness_aware.py:StalenessAware"}
RANDOM = {"push": "random_k.py:RandomK"}
BARRIER = {"mode": "sampled_barrier.py:SampledBarrier"}


def error_of(result: ps.Result) -> float:
    return float(np.abs(result.theta["w"] - np.arange(5)).max())


def test_an_example_is_short() -> None:
    for file in METHODS.glob("*.py"):
        assert len(file.read_text(encoding="utf-8").splitlines()) <= 25


@pytest.mark.long
def test_a_custom_aggregation_is_bit_identical_everywhere() -> None:
    settings = LINE | MEDIAN | {"base": METHODS}
    simulated = ps.simulate("linear_regression", (X, Y), workers=[1, 1, 5], **settings)
    with_processes = ps.train("linear_regression", (X, Y), workers=2, **settings)
    assert simulated.theta_sha256 == with_processes.theta_sha256
    assert error_of(simulated) < 1e-3


@pytest.mark.parametrize("name", [MEDIAN["aggregate"], KRUM, MULTI_KRUM, TRIMMED])
def test_an_aggregation_withstands_a_hostile_shard(name: str) -> None:
    hostile = ps.SimulatedWorker(alter=lambda gradient, shard, _step: gradient + 10 if shard == 3 else gradient)
    settings = LINE | {"base": METHODS, "workers": [hostile], "shards": 5}
    assert error_of(ps.simulate("linear_regression", (X, Y), **settings, aggregate=name)) < 0.1
    assert error_of(ps.simulate("linear_regression", (X, Y), **settings)) > 1


def aggregated(name: str, gradients: Any, samples: Any = None) -> Any:
    return load_object(name, Access.unrestricted(METHODS), ps.ModelError)().aggregate(gradients.copy(), samples, None)


@pytest.mark.parametrize(("count", "hostile"), [(5, 1), (6, 1), (7, 2), (10, 3)])
def test_krum_chooses_the_gradients_closest_to_their_nearest_neighbours(count: int, hostile: int) -> None:
    for gradients in np.random.default_rng(count).normal(size=(10, count, 4)):
        scores = [
            min(map(sum, combinations([math.dist(one, other) ** 2 for other in others], count - hostile - 2)))
            for one, *others in (np.roll(gradients, -row, axis=0) for row in range(count))
        ]
        ranked = gradients[np.argsort(scores)]
        np.testing.assert_array_equal(aggregated(KRUM, gradients), ranked[0])
        np.testing.assert_allclose(aggregated(MULTI_KRUM, gradients), ranked[:-hostile].mean(axis=0))


def test_the_trimmed_mean_equals_that_of_scipy() -> None:
    gradients = np.random.default_rng(0).normal(size=(7, 4))
    np.testing.assert_allclose(aggregated(TRIMMED, gradients), trim_mean(gradients, 0.3))


def test_the_clipped_mean_scales_down_only_long_gradients() -> None:
    mean = aggregated("clipped_mean.py:ClippedMean", np.array([[30.0, 40.0], [0.2, 0.0]]), np.array([1, 3]))
    np.testing.assert_allclose(mean, [(0.6 + 3 * 0.2) / 4, 0.8 / 4])


def test_every_example_that_an_error_recommends_exists() -> None:
    for (key, _), name in EXAMPLES.items():
        example = load_object(name, Access.unrestricted(METHODS), ps.ModelError)
        assert all(hasattr(example, method) for method in methods.METHODS[key])


@pytest.mark.long
def test_a_custom_policy_lies_between_sync_and_async() -> None:
    workers = [1, 1, 1, 1, 1, 1, 1, 20]
    settings = LINE | {"shards": 8, "steps": 10_000, "max_seconds": 400, "learning_rate": 0.01, "base": METHODS}
    runs = [
        ps.simulate("linear_regression", (X, Y), workers=workers, mode=mode, **settings)
        for mode in ("ssp", BARRIER["mode"], BARRIER["mode"], "async")
    ]
    of_all, sampled, _, of_nobody = (sum(run.gradient_counts.values()) for run in runs)
    assert 1.1 * of_all < sampled < 0.9 * of_nobody
    assert runs[1].theta_sha256 == runs[2].theta_sha256


@pytest.mark.long
def test_a_custom_policy_works_with_processes_and_several_servers() -> None:
    for servers in (1, 2):
        result = ps.train("linear_regression", (X, Y), workers=2, servers=servers, base=METHODS, **LINE | BARRIER)
        assert result.status == "done"
        assert error_of(result) < 0.1


class Nobody:
    """A policy that lets no worker start."""

    def may_start(self, _shard: int, _clocks: Any, _rng: np.random.Generator) -> bool:
        return False


def test_a_policy_that_blocks_every_worker_cannot_block_the_slowest() -> None:
    result = ps.simulate("linear_regression", (X, Y), workers=[1, 2], **LINE | {"mode": Nobody, "steps": 5})
    assert result.status == "done"


def test_a_staleness_aware_rate_is_smaller_for_older_gradients() -> None:
    def train(gradient: float, **settings: Any) -> Any:
        def alter(values: Any, _shard: int, _step: int) -> Any:
            return np.full_like(values, gradient)

        workers = [ps.SimulatedWorker(seconds, alter=alter) for seconds in (1, 1, 1, 5)]
        settings = LINE | {"steps": 4, "base": METHODS} | settings
        return ps.simulate("linear_regression", (X, Y), workers=workers, **settings).theta["w"]

    start, plain = train(0), train(1)
    # Without delays, both are plain gradient descent.
    np.testing.assert_array_equal(train(1, **AWARE), plain)
    # The slow worker's first gradient misses 12 pushes, or three steps. That halves the last of the four steps.
    np.testing.assert_allclose(
        train(1, mode="async", staleness=3, **AWARE) - start, (plain - start) * 3.5 / 4, rtol=1e-4
    )


@pytest.mark.long
def test_an_optimizer_works_with_processes() -> None:
    settings = LINE | AWARE | {"mode": "async"}
    assert error_of(ps.train("linear_regression", (X, Y), workers=2, base=METHODS, **settings)) < 0.1


class Momentum:
    """Equivalent to `sgd` with momentum."""

    state = ("velocity",)

    def update(self, theta: Any, gradient: Any, state: dict[str, Any], step: Any, _rng: np.random.Generator) -> Any:
        state["velocity"] = 0.9 * state["velocity"] + gradient
        return theta - step.learning_rate * state["velocity"]


@pytest.mark.long
def test_a_killed_server_continues_with_the_state_of_the_optimizer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=os.pathsep)
    (tmp_path / "slow.py").write_text(slow_model(0))
    gate = Gate(tmp_path)
    clusters: list[ps.LocalCluster] = []
    killed_at: list[int] = []

    def kill(update: ps.Update) -> None:
        if update.step > 50 and not killed_at:
            killed_at.append(update.step)
            os.kill(clusters[0].pids()["server"], signal.SIGKILL)
            gate.open()

    settings = LINE | {"learning_rate": 0.01, "steps": 800, "base": tmp_path}
    undisturbed = ps.train("slow.py:Slow", (X, Y), workers=0, momentum=0.9, **settings)
    settings |= {"optimizer": Momentum, "snapshot_every_s": 0.1, "run": tmp_path / "run"}
    gate.hold(799)
    own = ps.train("slow.py:Slow", (X, Y), workers=2, on_start=clusters.append, progress=kill, **settings)
    assert killed_at[0] < 800
    assert own.theta_sha256 == undisturbed.theta_sha256


@pytest.mark.long
def test_a_custom_compressor_is_bit_identical_everywhere() -> None:
    digits = load_digits(return_X_y=True)
    settings: dict[str, Any] = {"shards": 4, "steps": 100, "base": METHODS, "standardize": True}
    simulated = ps.simulate("softmax_regression", digits, workers=[1, 2, 3, 4], **settings, **RANDOM)
    with_processes = ps.train("softmax_regression", digits, workers=4, transport="stream", **settings, **RANDOM)
    assert simulated.theta_sha256 == with_processes.theta_sha256
    assert np.mean(simulated.predict(digits[0]) == digits[1]) > 0.95
    in_full = ps.simulate("softmax_regression", digits, workers=[1, 2, 3, 4], **settings)
    assert simulated.theta_sha256 != in_full.theta_sha256
    assert simulated.bytes_exchanged < 0.7 * in_full.bytes_exchanged


class All:
    """Sends everything."""

    def encode(self, gradient: Any, _rng: np.random.Generator) -> Any:
        return gradient

    def decode(self, numbers: Any, _size: int, _rng: np.random.Generator) -> Any:
        return numbers


def test_a_lossless_compressor_does_not_change_the_result() -> None:
    own, full = (ps.train("linear_regression", (X, Y), workers=0, push=push, **LINE) for push in (All, "full"))
    assert own.theta_sha256 == full.theta_sha256


class First:
    """A class of this program, which has no file for the server."""

    def aggregate(self, gradients: Any, _samples: Any, _rng: np.random.Generator) -> Any:
        return gradients[0]


@pytest.mark.long
def test_a_class_defined_in_the_program_can_be_passed() -> None:
    here, there = (
        ps.train("linear_regression", (X, Y), workers=workers, aggregate=method, **LINE)
        for workers, method in ((0, First), (2, First()))
    )
    assert here.theta_sha256 == there.theta_sha256
    assert here.theta_sha256 != ps.train("linear_regression", (X, Y), workers=0, **LINE).theta_sha256


FAULTY = """
class First:
    def aggregate(self, gradients, samples, rng): return gradients[0]

class Wrong:
    def aggregate(self, gradients, samples, rng): return samples
    def may_start(self, shard, clocks, rng): return 1 // 0
    def update(self, theta, gradient, state, step, rng): theta -= gradient
    def encode(self, gradient, rng): return [*gradient, 1]
    def decode(self, numbers, size, rng): return numbers

class Needy(First):
    def __init__(self, size): pass
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("key", "name", "message"),
    [
        ("aggregate", "missing.py:First", "no such file"),
        ("aggregate", "own.py:Frist", "has no 'Frist', did you mean 'First'"),
        ("mode", "own.py:First", r"mode = 'own.py:First': the class has no method may_start\(\)"),
        ("aggregate", "own.py:Needy", r"own.py:Needy\(\) raised TypeError: .*'size'"),
        ("aggregate", "own.py:Wrong", r"Wrong.aggregate returned an array of shape \(4,\), expected is \(6,\)"),
        ("mode", "own.py:Wrong", r"Wrong.may_start raised ZeroDivisionError: .* \(line 7\)"),
        ("optimizer", "own.py:Wrong", r"Wrong.update returned an array of shape \(\), expected is \(6,\)"),
        ("push", "own.py:Wrong", r"Wrong.encode returned 7 numbers; allowed are 1 to 6"),
    ],
)
def test_a_faulty_method_is_explained(key: str, name: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text(FAULTY)
    with pytest.raises(ps.RequestError, match=message):
        ps.simulate("linear_regression", (X, Y), workers=[1, 2], base=tmp_path, **LINE | {key: name})


@contextmanager
def serving(folder: Path, *arguments: str) -> Iterator[str]:
    """Start a server and a worker as a user would; yield the address."""
    file = folder / "address"
    server = LocalProcess(
        "server", folder, "paramserver.launch.local.server", "--listen", "127.0.0.1:0", "--address-file", str(file),
        *arguments,
    )  # fmt: skip
    worker = None
    try:
        until(file.exists, "the server")
        worker = LocalProcess("worker", folder, "paramserver.worker", "--server", f"@{file}", "--base", str(folder))
        yield file.read_text()
    finally:
        for process in filter(None, (worker, server)):
            process.process.terminate()
            process.process.wait(30)


@pytest.mark.long
def test_a_server_loads_methods_only_from_the_folder_of_its_owner(tmp_path: Path) -> None:
    shutil.copytree(METHODS, tmp_path, dirs_exist_ok=True)
    np.savez(tmp_path / "line.npz", x=X, y=Y)
    own = tmp_path / "own"
    shutil.copytree(METHODS, own)
    job: Any = ("linear_regression", "line.npz")
    settings = LINE | {"base": tmp_path, "run": False}
    with serving(tmp_path) as server, pytest.raises(ps.RequestError, match="has only built-in methods: start it with"):
        ps.train(*job, server=server, **settings, **MEDIAN)
    with serving(tmp_path, "--base", str(own)) as server:
        found = ps.train(*job, server=server, **settings, **MEDIAN)
        assert found.theta_sha256 == ps.train(*job, workers=0, **settings, **MEDIAN).theta_sha256
        # A compressor runs on the workers too, and a class of this program is loaded from its file.
        aware = load_object("staleness_aware.py:StalenessAware", Access.unrestricted(tmp_path), ps.ModelError)
        mixed = settings | RANDOM | {"optimizer": aware}
        found = ps.train(*job, server=server, **mixed)
        assert found.theta_sha256 == ps.train(*job, workers=0, **mixed).theta_sha256
        with pytest.raises(ps.RequestError, match=r"this server may not run .*_median.py: it runs only"):
            ps.train(*job, server=server, **settings, aggregate="../geometric_median.py:GeometricMedian")
        (own / "geometric_median.py").write_text("class GeometricMedian: aggregate = max")
        with pytest.raises(ps.RequestError, match=r"_median\.py is not the file that was submitted"):
            ps.train(*job, server=server, **settings, **MEDIAN)


class Overwriting:
    """Uses its permission to overwrite the arrays that it receives."""

    def encode(self, gradient: Any, _rng: np.random.Generator) -> Any:
        return gradient / 2

    def decode(self, numbers: Any, _size: int, _rng: np.random.Generator) -> Any:
        numbers *= 2
        return numbers


def test_a_compressor_may_overwrite_the_numbers_that_it_decodes() -> None:
    plain, halved = (
        ps.simulate("linear_regression", (X, Y), workers=[1], push=push, **LINE) for push in ("full", Overwriting)
    )
    assert plain.theta_sha256 == halved.theta_sha256


def test_an_option_that_would_not_reach_the_class_is_refused_even_with_its_default_value() -> None:
    with pytest.raises(ps.JobError, match=r"momentum = 0\.0 has no meaning .* set it in the class"):
        ps.train("linear_regression", (X, Y), optimizer="lars.py:Lars", momentum=0.0, base=METHODS)
