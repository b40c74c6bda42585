"""Record the public interface of the `spark` package: `python -m tests.spark.interface FILE`.

FILE is a new file in releases/, and gets the entries that the other files there do not have.
"""

import importlib
import json
import sys
from pathlib import Path

from spark import JOBS, frames
from tests.project import interface

RELEASES = Path(__file__).with_name("releases")
NAMES = (
    "spark.pipeline:Pipeline",
    "spark.errors:Refused",
    "spark.session:JAVA_OPTIONS",
    "spark.session:build",
    *(f"spark.frames:{name}" for name in frames.__all__),
)


def released(kind):
    rows = (json.loads(line) for file in RELEASES.glob("*.jsonl") for line in file.read_text().splitlines())
    return [row[1:] for row in rows if row[0] == kind]


def flags(module):
    return sorted(importlib.import_module(module).parser()._option_string_actions)


if __name__ == "__main__":
    modules = {f"spark.{job}" for job in ("__main__", *JOBS)} | {name for name, _ in released("command")}
    commands = {module: flags(module) for module in sorted(modules)}
    interface.write_record(Path(sys.argv[1]), name=interface.names(NAMES), command=commands)
