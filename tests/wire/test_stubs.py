"""The committed stubs say what the .proto files say.

`make proto` uses an older generator than the installed one, so these tests compare their content and not their text.
"""

from __future__ import annotations

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto

from paramserver.v1 import paramserver_pb2, paramserver_pb2_grpc, pull_push_pb2
from tests.support.protocol import DESCRIPTORS, FILES, PROTOS

ROOT = Path(__file__).parents[2]
COMMITTED = ROOT / "src/paramserver/v1"
WRITTEN_BY_HAND = "paramserver_pb2.py", "paramserver_pb2_grpc.py"


def messages(text: str) -> FileDescriptorProto:
    (call,) = re.findall(r"AddSerializedFile\((b'.*')\)$", text, re.MULTILINE)
    return FileDescriptorProto.FromString(ast.literal_eval(call))


def typed_names(text: str) -> list[str]:
    return [
        f"{node.name}.{ast.unparse(field.target)}"
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.ClassDef)
        for field in node.body
        if isinstance(field, ast.AnnAssign)
    ]


def calls(text: str) -> list[tuple[str, ...]]:
    return re.findall(r"channel\.(\w+)\(\s+'(.*)',\s+request_serializer=(.*),\s+response_deserializer=(.*),", text)


CONTENT = {"_pb2.py": messages, "_pb2.pyi": typed_names, "_pb2_grpc.py": calls}


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("stubs")
    outputs = [f"--{kind}_out={folder}" for kind in ("python", "pyi", "grpc_python")]
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{PROTOS}", *outputs]
    subprocess.run([*command, *map(str, FILES)], check=True)
    return folder / "paramserver/v1"


@pytest.mark.parametrize("suffix", CONTENT)
def test_the_stubs_match_the_proto_files(generated: Path, suffix: str) -> None:
    def contents(folder: Path) -> dict[str, object]:
        files = (file for file in folder.glob(f"*{suffix}") if file.name not in WRITTEN_BY_HAND)
        return {file.name: CONTENT[suffix](file.read_text(encoding="utf-8")) for file in files}

    expected = contents(generated)
    assert any(expected.values())
    assert contents(COMMITTED) == expected, "the stubs are stale: run `make proto`"


def test_the_stubs_need_no_newer_libraries_than_the_package_does() -> None:
    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    for library, suffix, pattern in (
        ("protobuf", "_pb2.py", r"Protobuf Python Version: ([\d.]+)"),
        ("grpcio", "_pb2_grpc.py", r"GRPC_GENERATED_VERSION = '([\d.]+)'"),
    ):
        for file in FILES:
            (version,) = re.findall(pattern, (COMMITTED / f"{file.stem}{suffix}").read_text(encoding="utf-8"))
            assert f'"{library}>={version}"' in project, "generate the stubs with `make proto`"


def test_the_gathering_modules_have_every_name_of_their_package() -> None:
    for file in DESCRIPTORS:
        if file.package != "paramserver.v1":
            continue
        for name, declared in {**file.message_types_by_name, **file.enum_types_by_name}.items():
            assert getattr(paramserver_pb2, name).DESCRIPTOR is declared
        for name in file.services_by_name:
            assert hasattr(paramserver_pb2_grpc, f"{name}Stub")


def test_the_file_for_pull_and_push_needs_no_other() -> None:
    assert not pull_push_pb2.DESCRIPTOR.dependencies
