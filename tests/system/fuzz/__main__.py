"""Search for inputs that make a target fail. See tests/system/fuzz/README.md."""

from __future__ import annotations

import argparse
from pathlib import Path

from tests.system.fuzz import hunt

parser = argparse.ArgumentParser(prog="python -m tests.system.fuzz", description=__doc__)
parser.add_argument("target", choices=hunt.NAMES)
parser.add_argument("--seconds", type=int, default=60, help="how long to fuzz (default: 60)")
parser.add_argument("--inputs", type=int, default=0, help="stop after this many new inputs instead")
parser.add_argument("--found", type=Path, help="where new inputs and crashes go (default: .fuzz/TARGET)")
parser.add_argument("--lines", action="store_true", help="print the line coverage of the corpus and exit")
parser.add_argument("--grow", action="store_true", help="merge new inputs into the corpus and exit")
asked, for_the_fuzzer = parser.parse_known_args()

found = asked.found or Path(".fuzz") / asked.target
if asked.lines:
    hunt.tell_lines(asked.target)
elif asked.grow:
    hunt.grow(asked.target, found)
else:
    hunt.hunt(asked.target, found, asked.seconds, for_the_fuzzer, asked.inputs)
