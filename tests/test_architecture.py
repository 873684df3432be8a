"""The house: which way imports point, what stays pure, and what the wheel holds."""

from __future__ import annotations

import ast
import re
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

HOUSE = Path(__file__).parent.parent
ROOTS = {"v1": "protos", "wire": "wire", "data": "data", "server": "server", "worker": "worker", "client": "client"}

#: What each part may import of the others.
ALLOWED = {
    "v1": set(),
    "wire": {"v1"},
    "server": {"v1", "wire"},
    "data": {"v1", "wire"},
    "worker": {"v1", "wire", "data"},
    "client": {"v1", "wire", "data", "server", "worker"},
}

#: The rooms of the server from top to bottom. A room imports only from rooms below it.
ROOMS = ("cluster", "rpc", "job", "storage", "parameters", "engine")

#: Modules of the server that decide and do nothing else, besides those of the room `engine`.
CORE = ("cluster.arrivals", "cluster.follower_engine")


def sources(part: str) -> list[Path]:
    found = sorted((HOUSE / ROOTS[part] / "paramserver").rglob("*.py"))
    assert found, f"{part} has no sources"
    return found


def imports(path: Path) -> Iterator[str]:
    """Yield every module that a file imports, wherever in the file."""
    for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: a relative import hides which part it names"
            yield str(node.module)
            # `from paramserver import server` imports a part by its name.
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


@pytest.mark.parametrize("part", ROOTS)
def test_imports_point_one_way(part: str) -> None:
    for path in sources(part):
        for module in imports(path):
            names = module.split(".")
            if names[0] == "paramserver" and len(names) > 1:
                assert names[1] == part or names[1] in ALLOWED[part], f"{path.relative_to(HOUSE)} imports {module}"


def test_rooms_of_the_server_import_only_from_those_below() -> None:
    house = HOUSE / "server/paramserver/server"
    for room in ROOMS:
        above = {f"paramserver.server.{name}" for name in ROOMS[: ROOMS.index(room)]}
        on_top = {f"paramserver.server.{path.stem}" for path in house.glob("*.py") if path.stem != "__init__"}
        for path in (house / room).rglob("*.py"):
            for module in imports(path):
                assert ".".join(module.split(".")[:3]) not in above | on_top, (
                    f"{path.relative_to(house)} imports {module}"
                )


def test_the_core_touches_no_clock_no_thread_and_no_network() -> None:
    house = HOUSE / "server/paramserver/server"
    outside = {"grpc", "threading", "time", "random", "asyncio", "socket", "os", "datetime", "numpy", "concurrent"}
    pure = [*(house / "engine").glob("*.py"), *(house / f"{name.replace('.', '/')}.py" for name in CORE)]
    assert len(pure) > len(CORE) + 5
    for path in pure:
        found = set(imports(path))
        assert not {module.split(".")[0] for module in found} & outside, path
        # What the core imports of our own must be as pure; the job brings its checks, and nothing that runs.
        for module in found:
            name = module.removeprefix("paramserver.server.")
            assert name == module or name.startswith(("engine", *CORE)), f"{path.relative_to(house)} imports {module}"


def test_only_the_client_root_holds_a_file_of_the_package_itself() -> None:
    """Any other `paramserver/__init__.py` would hide the rest of the package, see `__path__` in the client's."""
    for part, root in ROOTS.items():
        found = {path.name for path in (HOUSE / root / "paramserver").iterdir()} - {"__pycache__"}
        assert found == (
            {part, "__init__.py", "__init__.pyi", "jax.py", "testing.py", "torch.py"} if part == "client" else {part}
        )
        assert (HOUSE / root / "paramserver" / part / "py.typed").exists()


def test_only_objects_of_the_users_own_program_are_unpickled() -> None:
    for part in ROOTS:
        for path in sources(part):
            if path.name in ("session_objects.py", "own_class.py"):
                continue
            modules = {module.split(".")[0] for module in imports(path)}
            assert not modules & {"pickle", "cloudpickle", "dill", "marshal", "shelve"}, path
            assert not re.search(r"allow_pickle\s*=\s*True", path.read_text(encoding="utf-8")), path


def test_the_wheel_holds_all_four_parts_and_nothing_else(tmp_path: Path) -> None:
    builders = pytest.importorskip("hatchling.builders.wheel", reason="hatchling builds the wheel")
    builder = builders.WheelBuilder(str(HOUSE))
    (wheel,) = builder.build(directory=str(tmp_path), versions=["standard"])
    names = set(zipfile.ZipFile(wheel).namelist())
    for part, root in ROOTS.items():
        files = [p for p in (HOUSE / root / "paramserver").rglob("*") if p.is_file() and "__pycache__" not in p.parts]
        expected = {str(p.relative_to(HOUSE / root)) for p in files}
        assert expected <= names, f"of {part} is missing: {sorted(expected - names)}"
        names -= expected
    assert {name.split("/")[0].rsplit(".", 1)[-1] for name in names} == {"dist-info"}, names


def test_the_core_and_the_wire_load_without_what_is_optional() -> None:
    """Importing the engine must not pull in extras, which a server does not need."""
    extras = {"scipy", "sklearn", "pandas", "polars", "matplotlib", "numba"}
    for part in ("wire", "server", "worker"):
        for path in sources(part):
            tree = ast.parse(path.read_text(encoding="utf-8"))
            for node in tree.body:
                if isinstance(node, ast.Import | ast.ImportFrom):
                    module = node.names[0].name if isinstance(node, ast.Import) else str(node.module)
                    assert module.split(".")[0] not in extras, f"{path.relative_to(HOUSE)}:{node.lineno}"


def test_no_variable_has_a_name_that_kubernetes_sets_for_a_service() -> None:
    """For a service named paramserver, every pod gets PARAMSERVER_PORT, PARAMSERVER_SERVICE_HOST and others."""
    code = "".join(path.read_text(encoding="utf-8") for part in ROOTS for path in sources(part))
    names = set(re.findall(r"\bPARAMSERVER_\w+", code))
    assert "PARAMSERVER_KEY" in names
    assert not [name for name in names if re.search("_SERVICE_|_PORT", name)]


def test_names_of_test_files_are_unique() -> None:
    names = [path.name for path in (HOUSE / "tests").rglob("test_*.py")]
    assert len(names) == len(set(names)), sorted(name for name in names if names.count(name) > 1)
    assert sys.version_info >= (3, 11)
