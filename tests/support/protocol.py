"""The files of the protocol, and the calls that they declare."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path

PROTOS = Path(__file__).parents[2] / "protos"
FILES = sorted(PROTOS.glob("paramserver/v1/*.proto"))
DESCRIPTORS = [import_module(f"paramserver.v1.{file.stem}_pb2").DESCRIPTOR for file in FILES]
SERVICES = {name: service for file in DESCRIPTORS for name, service in file.services_by_name.items()}
