"""constraints.txt, which `make constraints` writes, matches pyproject.toml and works with any package index."""

from __future__ import annotations

import re
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[1]
CONFIGURATION = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
PROJECT = CONFIGURATION["project"]
PYTHONS = re.findall(r"Python :: (3\.\d+)", " ".join(PROJECT["classifiers"]))
PACKAGE_REQUIREMENTS = [*PROJECT["dependencies"], *chain(*PROJECT["optional-dependencies"].values())]
GROUP_REQUIREMENTS = [entry for entry in chain(*CONFIGURATION["dependency-groups"].values()) if isinstance(entry, str)]
BUILD_REQUIREMENTS = CONFIGURATION["build-system"]["requires"]
LINES = [line for line in (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines() if line[0] != "#"]


def pinned_versions(python: str) -> dict[str, str]:
    """Return the version of each library for a Python such as "3.12" on this system."""
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    pins = [pin for pin in map(Requirement, LINES) if not pin.marker or pin.marker.evaluate(environment)]
    return {pin.name: str(pin.specifier).removeprefix("==") for pin in pins}


@pytest.mark.parametrize("python", PYTHONS)
def test_every_requirement_is_pinned_within_its_range(python: str) -> None:
    versions = pinned_versions(python)
    for requirement in map(Requirement, [*PACKAGE_REQUIREMENTS, *GROUP_REQUIREMENTS, *BUILD_REQUIREMENTS]):
        if requirement.name != PROJECT["name"]:
            version = versions.get(canonicalize_name(requirement.name))
            assert version, f"{requirement} is not in constraints.txt: run `make constraints`"
            assert version in requirement.specifier, f"{requirement} excludes {version}: run `make constraints`"


def test_the_constraints_name_no_index_and_no_local_build() -> None:
    assert [line for line in LINES if not re.fullmatch(r"[\w.-]+==[\w.]+( ; [^/]+)?", line)] == []


def test_the_package_itself_pins_nothing() -> None:
    assert [requirement for requirement in PACKAGE_REQUIREMENTS if "==" in requirement] == []
