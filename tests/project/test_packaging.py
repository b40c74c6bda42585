"""Check the package's metadata and pins."""

from __future__ import annotations

import re
import tomllib
from itertools import chain
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import broker
from tests.support.lower_bounds import lower_bounds

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text())


def test_package_has_no_runtime_dependencies(project: dict[str, Any]) -> None:
    assert project["project"]["dependencies"] == []
    assert project["project"]["requires-python"] == ">=3.11"


def test_constraints_pin_every_requirement_within_its_range(project: dict[str, Any]) -> None:
    text = (ROOT / "constraints.txt").read_text()
    assert "://" not in text
    pins = re.findall(r"^([\w.-]+)==(\S+)", text, re.MULTILINE)
    groups = project["project"]["optional-dependencies"] | project["dependency-groups"]
    for requirement in map(Requirement, chain(project["build-system"]["requires"], *groups.values())):
        name = canonicalize_name(requirement.name)
        pinned = any(each == name and version in requirement.specifier for each, version in pins)
        assert pinned or name == "pybroker", f"{name}: run `make constraints`"


def test_extras_are_tested_and_have_lower_bounds(project: dict[str, Any]) -> None:
    extras = project["project"]["optional-dependencies"]
    [own] = [each for each in map(Requirement, extras["test"]) if each.name == "pybroker"]
    # `benchmark` would bring NumPy, which users of `spark` need not have.
    assert own.extras == extras.keys() - {"test", "benchmark"}
    assert lower_bounds(ROOT / "pyproject.toml")


def test_version_is_consistent(project: dict[str, Any]) -> None:
    assert broker.__version__ == project["project"]["version"]
    assert f"## {broker.__version__} (" in (ROOT / "CHANGELOG.md").read_text()


def test_types_are_published(project: dict[str, Any]) -> None:
    packages = project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    assert packages == ["_pybroker", "broker", "pytest_pybroker", "spark"]
    assert (ROOT / "broker" / "py.typed").is_file()


def test_the_command_is_the_entry_point(project: dict[str, Any]) -> None:
    module, _, name = project["project"]["scripts"]["pybroker"].partition(":")
    assert (module, name) == ("_pybroker", "main")


@pytest.mark.parametrize("folder", ["system/end_to_end/js", "project/types"])
def test_npm_lock_files_name_no_registry(folder: str) -> None:
    lock = (ROOT / "tests" / folder / "package-lock.json").read_text()
    assert '"resolved"' not in lock


def test_exported_names_exist() -> None:
    assert [name for name in broker.__all__ if not hasattr(broker, name)] == []
