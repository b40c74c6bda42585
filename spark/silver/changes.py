"""Notice that the rules differ from those of the last run."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence

from spark.silver.rules import Rule
from spark.storage import Location, write_whole

RULES_FILE = "silver/_rules.json"


def fingerprints(rules: Sequence[Rule]) -> list[list[str]]:
    return [[rule.name, hashlib.sha256(repr(rule).encode()).hexdigest()[:16]] for rule in rules]


def recorded_rules(out: Location) -> list[list[str]] | None:
    """Return the fingerprints of the last run, or None if it recorded none."""
    file = out / RULES_FILE
    return json.loads(file.read_bytes()) if file.exists() else None


def record_rules(out: Location, rules: Sequence[Rule]) -> None:
    (out / RULES_FILE).parent.mkdir(parents=True, exist_ok=True)
    write_whole(out / RULES_FILE, json.dumps(fingerprints(rules)))
