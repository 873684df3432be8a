"""Settings and fixtures for all tests."""

from __future__ import annotations

import gc
import math
import os
import signal
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, given, settings, strategies

from paramserver.models.loading import import_path, stale_modules
from paramserver.training.progress import shard_advice
from paramserver.wire.logs import quiet_grpc
from paramserver.wire.security.keys import KEY_VARIABLE, _keys_by_server, new_key, use_key_for
from paramserver.wire.tensors import kernels
from paramserver.wire.transport.address import SERVER_VARIABLE

if TYPE_CHECKING:
    from tests.support.processes.cluster import Cluster

pytest.register_assert_rewrite("tests.support")

# On other systems, every process of a test is a new interpreter.
FORKS = sys.platform == "linux"
if FORKS:
    from tests.support.processes import forked

pytest_plugins = ["tests.support.server.scripted_control", "tests.support.passed_tests"]

# Properties have no deadline, so a busy machine cannot fail them; pytest limits the total time. Every run of a commit
# uses the same examples, except for `make test-all`, which draws new ones.
for name, derandomize in ("steady", True), ("random", False):
    settings.register_profile(
        name, deadline=None, derandomize=derandomize, suppress_health_check=[HealthCheck.too_slow]
    )
settings.load_profile("steady")

# Tests neither use nor make the key of the user who runs them.
os.environ[KEY_VARIABLE] = new_key()

# Tests never use that user's server.
os.environ.pop(SERVER_VARIABLE, None)

# gRPC's threads may log a refused handshake between two tests, when pytest captures no output.
quiet_grpc()

# A shell makes background jobs ignore Ctrl-C, and `nohup` makes them ignore a closed terminal. Every process of a test
# would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
    signal.signal(signal.SIGHUP, signal.SIG_DFL)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Apply the marker `exhaustive`, which pyproject.toml describes."""
    seen = set()
    for item in items:
        if item.get_closest_marker("exhaustive") and not item.get_closest_marker("long"):
            if (test := item.nodeid.partition("[")[0]) in seen:
                item.add_marker(pytest.mark.long)
            seen.add(test)


def pytest_collection_finish() -> None:
    """Exclude the libraries and the collected tests from garbage collection. They live until the end anyway."""
    # In its first property, Hypothesis creates a random generator, and warns unless the garbage collector knows its
    # owner. The collector does not see frozen objects, so a trivial property runs first.
    given(strategies.none())(lambda _: None)()
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Say in one line why tests were skipped, unless pytest lists them all."""
    skipped = terminalreporter.stats.get("skipped", [])
    if not skipped or terminalreporter.hasopt("s"):
        return
    reasons = Counter[str]()
    for report in skipped:
        _file, _line, reason = report.longrepr
        # Advice follows the colon.
        reasons[reason.removeprefix("Skipped: ").partition(":")[0]] += 1
    most_common = reasons.most_common(2)
    parts = [f"{reason} ({count})" for reason, count in most_common]
    if others := len(skipped) - sum(count for _, count in most_common):
        parts.append(f"other reasons ({others})")
    terminalreporter.write_line(f"Skipped: {', '.join(parts)}. To list them, set PYTEST_ADDOPTS=-ra.")


@pytest.fixture(autouse=True, scope="session")
def _own_cache(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the projects that workers unpack out of the user's home folder."""
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))


@pytest.fixture(autouse=True)
def _own_state(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Keep the jobs that servers save by default out of the user's home folder, and away from other tests."""
    os.environ["XDG_STATE_HOME"] = str(tmp_path_factory.getbasetemp() / "state" / uuid.uuid4().hex)


@pytest.fixture(autouse=True, scope="session")
def _no_notes_on_speed() -> None:
    """Turn off two log lines that depend on the machine's load and on numba's cache. They have their own tests."""
    shard_advice.MIN_TIMED_S = math.inf
    kernels.log.disabled = True


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Processes for one test."""
    # This module needs Linux, and the portable tests also run on other systems.
    from tests.support.processes.cluster import Cluster

    found = Cluster(tmp_path)
    yield found
    found.end()


@pytest.fixture
def new_interpreters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start local servers and workers as they start for users, see `forked`."""
    if FORKS:
        monkeypatch.setattr(forked, "FORKS_LOCAL_PROCESSES", False)


@pytest.fixture(autouse=True)
def _forgotten_modules() -> Iterator[None]:
    """Forget the modules that jobs have imported. The next test may have others of the same names."""
    yield
    if import_path.claimed:
        packages = {name.partition(".")[0] for name in import_path.claimed} - {"tests"}
        import_path.claimed.clear()
        loaded = stale_modules.loaded_user_modules()
        for name, module in [*sys.modules.items()]:
            # A package without `__init__.py` has no file.
            if name.partition(".")[0] in packages and (name in loaded or not getattr(module, "__file__", None)):
                del sys.modules[name]
    sys.path[:] = import_path.program_path()
    import_path.added_folders.clear()


@pytest.fixture(autouse=True)
def _forgotten_run_keys() -> Iterator[None]:
    """Forget the keys that a test has used for its servers. A later server may get the same port, with another key."""
    before = set(_keys_by_server)
    yield
    for address in set(_keys_by_server) - before:
        use_key_for(address, "")


@pytest.fixture(autouse=True)
def _restored_signals() -> Iterator[None]:
    """Remove the handlers that a command installs if a test runs it in this process."""
    numbers = [getattr(signal, name) for name in ("SIGTERM", "SIGHUP", "SIGINT") if hasattr(signal, name)]
    kept = {number: signal.getsignal(number) for number in numbers}
    yield
    for number, handler in kept.items():
        signal.signal(number, handler)
