"""The direction of imports, the purity of the engine, and the content of the wheel."""

from __future__ import annotations

import ast
import re
import shutil
import zipfile
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
PACKAGE = ROOT / "src/paramserver"

_CORE = {"v1", "wire", "models", "server", "worker"}
#: What each package may import of the others.
ALLOWED = {
    "v1": set(),
    "wire": {"v1"},
    "models": {"v1", "wire"},
    "server": {"v1", "wire"},
    "worker": {"v1", "wire", "models"},
    "tabular": _CORE,
    "frameworks": _CORE,
    "client": _CORE | {"tabular"},
    "training": _CORE | {"tabular", "frameworks", "client"},
    "lab": _CORE | {"tabular", "frameworks", "client", "training"},
}

#: Interfaces for users. They may import any package, and only other interfaces import them.
INTERFACES = ("paramserver.client.cli", "paramserver.tabular.estimators")

#: The subpackages of the server from top to bottom. Each imports only from those below it.
SERVER_LAYERS = ("monitoring", "rpc", "follower", "controller", "storage", "partition", "engine")

#: Modules of the server that only decide, besides those in `engine`.
PURE = ("controller.arrivals", "follower.follower_engine")


def sources(package: str) -> list[Path]:
    paths = sorted((PACKAGE / package).rglob("*.py"))
    assert paths, f"{package} has no sources"
    return paths


def module_of(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts).removesuffix(".__init__")


MODULES = {module_of(path): path for package in ALLOWED for path in sources(package)}


def imports(path: Path) -> Iterator[str]:
    """Yield every module that a file imports, also inside functions and for type checkers."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: a relative import hides which package it names"
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                yield submodule if submodule in MODULES else str(node.module)


@pytest.mark.parametrize("package", ALLOWED)
def test_a_package_imports_only_the_layers_below_it(package: str) -> None:
    wrong = [
        f"{module_of(path)} imports {module}"
        for path in sources(package)
        if not module_of(path).startswith(INTERFACES)
        for module in imports(path)
        if module.startswith("paramserver.")
        and (module.startswith(INTERFACES) or module.split(".")[1] not in {package, *ALLOWED[package]})
    ]
    assert not wrong, "\n".join(sorted({*wrong}))


def test_imports_have_no_cycle() -> None:
    TopologicalSorter({name: {*imports(path)} & MODULES.keys() for name, path in MODULES.items()}).prepare()


def test_a_subpackage_of_the_server_imports_only_those_below_it() -> None:
    server = PACKAGE / "server"
    assert {path.parent.name for path in server.glob("*/__init__.py")} == {*SERVER_LAYERS}
    on_top = {module_of(path) for path in server.glob("*.py") if path.stem != "__init__"}
    for number, layer in enumerate(SERVER_LAYERS):
        above = {f"paramserver.server.{name}" for name in SERVER_LAYERS[:number]} | on_top
        for path in (server / layer).rglob("*.py"):
            for module in imports(path):
                assert ".".join(module.split(".")[:3]) not in above, f"{module_of(path)} imports {module}"


def test_the_engine_uses_no_clock_no_thread_and_no_network() -> None:
    impure = {"grpc", "threading", "time", "random", "asyncio", "socket", "os", "datetime", "numpy", "concurrent"}
    for path in [*sources("server/engine"), *(MODULES[f"paramserver.server.{name}"] for name in PURE)]:
        for module in imports(path):
            assert module.split(".")[0] not in impure, f"{module_of(path)} imports {module}"
            name = module.removeprefix("paramserver.server.")
            assert name == module or name.startswith(("engine", *PURE)), f"{module_of(path)} imports {module}"


#: Modules that not every system has, and those that are used to ask which system this is or to call it directly.
SYSTEM_MODULES = {"fcntl", "resource", "termios", "pwd", "grp", "msvcrt", "_winapi", "winreg", "ctypes", "select"}
#: The names of these modules that all three systems have, as far as the package needs them.
PORTABLE = {
    "os": """PathLike _exit access chdir close cpu_count devnull dup dup2 environ fdopen fsdecode fsencode fspath fstat
        fsync getcwd getpid path pathsep read scandir sep stat stat_result strerror truncate urandom utime walk
        R_OK""",
    "signal": "SIGINT SIGTERM SIG_DFL SIG_IGN Signals getsignal signal",
    "mmap": "ACCESS_COPY ACCESS_READ PAGESIZE mmap",
}
NOT_PORTABLE = re.compile(
    r"sys\.platform|os\.name\b|[\"']/(proc|sys|dev)/|AF_UNIX|SO_RCVLOWAT|socket\.TCP_(?!NODELAY)|CLOCK_|\.madvise\("
    r"|start_new_session|preexec_fn|add_signal_handler|asyncio\.(run|new_event_loop)\("
)


def test_only_one_folder_knows_how_systems_differ() -> None:
    wrong = []
    for name, path in MODULES.items():
        if not name.startswith(("paramserver.wire.system", "paramserver.wire.security.keys")):
            text = path.read_text(encoding="utf-8")
            found = [*SYSTEM_MODULES.intersection(imports(path)), *(each[0] for each in NOT_PORTABLE.finditer(text))]
            for node in ast.walk(ast.parse(text)):
                match node:
                    case ast.Attribute(ast.Name(module), used) if module in PORTABLE:
                        found += [f"{module}.{used}"] * (used not in PORTABLE[module].split())
                    case ast.ImportFrom(module) if module in PORTABLE:
                        found.append(f"from {module} import")
            wrong += [f"{name} uses {each}" for each in found]
    assert not wrong, "\n".join([*wrong, "move it to wire/system/, or add it to PORTABLE if all systems have it"])


def test_only_objects_of_the_users_own_program_are_unpickled() -> None:
    for path in MODULES.values():
        # `calls.py` reads only what its own parent or child has written to their socket pair.
        if path.name not in ("session_objects.py", "own_code.py", "calls.py"):
            modules = {module.split(".")[0] for module in imports(path)}
            assert not modules & {"pickle", "cloudpickle", "dill", "marshal", "shelve"}, path
            assert not re.search(r"allow_pickle\s*=\s*True", path.read_text(encoding="utf-8")), path


@pytest.mark.parametrize("has_links", [True, False])
def test_the_wheel_has_all_modules_even_if_a_clone_has_no_links(tmp_path: Path, has_links: bool) -> None:
    builders = pytest.importorskip("hatchling.builders.wheel", reason="hatchling builds the wheel")
    clone, expected = tmp_path / "clone", set()
    for folder in ("src", "protos", *ALLOWED.keys() - {"v1"}):
        shutil.copytree(ROOT / folder, clone / folder, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, clone)
    for entry in (clone / "src/paramserver").iterdir():
        files = [path for path in (entry, *entry.rglob("*")) if path.is_file()]
        expected |= {str(path.relative_to(clone / "src")) for path in files}
        if entry.is_symlink() and not has_links:
            # This is how git checks out a link on Windows.
            target = entry.readlink()
            entry.unlink()
            entry.write_text(str(target))
    (wheel,) = builders.WheelBuilder(str(clone)).build(directory=str(tmp_path), versions=["standard"])
    assert len(expected) > len(MODULES)
    assert {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name} == expected


def test_the_core_loads_without_the_extras() -> None:
    extras = {"scipy", "sklearn", "pandas", "polars", "matplotlib", "numba", "torch", "jax"}
    for path in (path for package in _CORE for path in sources(package)):
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.Import | ast.ImportFrom):
                module = node.names[0].name if isinstance(node, ast.Import) else str(node.module)
                assert module.split(".")[0] not in extras, f"{path.relative_to(ROOT)}:{node.lineno}"


def test_no_variable_has_a_name_that_kubernetes_sets_for_a_service() -> None:
    """For a service named paramserver, every pod gets PARAMSERVER_PORT, PARAMSERVER_SERVICE_HOST and others."""
    code = "".join(path.read_text(encoding="utf-8") for path in MODULES.values())
    names = set(re.findall(r"\bPARAMSERVER_\w+", code))
    assert "PARAMSERVER_KEY" in names
    assert not [name for name in names if re.search("_SERVICE_|_PORT", name)]
