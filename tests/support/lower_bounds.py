"""Print pip constraints that pin the libraries of every extra but `test` to their oldest allowed versions."""

import tomllib
from pathlib import Path

from packaging.requirements import Requirement


def lower_bounds(pyproject: Path) -> list[str]:
    project = tomllib.loads(pyproject.read_text())["project"]
    pins = set()
    extras = project["optional-dependencies"]
    for extra, requirements in extras.items():
        for requirement in map(Requirement, requirements):
            if requirement.name == "pyspark" and extra != "test":  # test_deployments.py has the older ones
                requirement = next(
                    each for each in map(Requirement, extras["test"]) if each.name == "pyspark"
                )
            if extra == "test" or requirement.name == project["name"]:
                continue
            bounds = [clause.version for clause in requirement.specifier if clause.operator == ">="]
            if not bounds:
                raise ValueError(f"{requirement} in the extra {extra!r} needs a lower bound (>=)")
            pins.add(f"{requirement.name}=={bounds[0]}")
    return sorted(pins)


if __name__ == "__main__":
    print(*lower_bounds(Path("pyproject.toml")), sep="\n")
