"""The committed stubs say what the .proto says.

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

ROOT = Path(__file__).parents[2]
COMMITTED = ROOT / "src/paramserver/v1"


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


CONTENT = {"paramserver_pb2.py": messages, "paramserver_pb2.pyi": typed_names, "paramserver_pb2_grpc.py": calls}


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("stubs")
    outputs = [f"--{kind}_out={folder}" for kind in ("python", "pyi", "grpc_python")]
    command = [sys.executable, "-m", "grpc_tools.protoc", "-Iprotos", *outputs]
    subprocess.run([*command, "protos/paramserver/v1/paramserver.proto"], cwd=ROOT, check=True)
    return folder / "paramserver/v1"


@pytest.mark.parametrize("name", CONTENT)
def test_a_stub_matches_the_proto_file(generated: Path, name: str) -> None:
    found, expected = (CONTENT[name]((folder / name).read_text(encoding="utf-8")) for folder in (COMMITTED, generated))
    assert expected
    assert found == expected, "the stubs are stale: run `make proto`"


def test_the_stubs_need_no_newer_libraries_than_the_package_does() -> None:
    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    for library, name, pattern in (
        ("protobuf", "paramserver_pb2.py", r"Protobuf Python Version: ([\d.]+)"),
        ("grpcio", "paramserver_pb2_grpc.py", r"GRPC_GENERATED_VERSION = '([\d.]+)'"),
    ):
        (version,) = re.findall(pattern, (COMMITTED / name).read_text(encoding="utf-8"))
        assert f'"{library}>={version}"' in project, "generate the stubs with `make proto`"
