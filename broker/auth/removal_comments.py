"""The comments in a password or ACL file that say which users were removed, and which were admitted again.

    # pybroker removed user: "bob" at 1798590000000

mosquitto and older releases skip such a line. It has a colon, because mosquitto_passwd refuses any other.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import NamedTuple

from broker.core.bans import ban_key
from broker.errors import ConfigError
from broker.runtime.text_files import Lines, in_steps

START = re.compile(r"[\s\ufeff]*#\s*pybroker\s+(removed|readmitted)\s+user\b", re.IGNORECASE)
REST = re.compile(r'\s*:\s*(".+")\s+at\s+([0-9]{1,20})[\s\x1a]*')


class Decision(NamedTuple):
    """The removal or readmission of one user. Of two decisions, the greater one counts."""

    revision: int  # Unix time in milliseconds, unless the previous decision has a later one
    is_removed: bool


def read_decisions(lines: Lines) -> tuple[dict[str, Decision], list[int]]:
    """Return the latest decision about each user, and the numbers of the damaged comments."""
    decisions: dict[str, Decision] = {}
    damaged = []
    for number, line in enumerate(in_steps(lines.items), 1):
        if parsed := _parse(line):
            user_name, decision = parsed
            decisions[user_name] = max(decision, decisions.get(user_name, decision))
        elif START.match(line):
            damaged.append(number)
    return decisions, damaged


def write_decisions(lines: Lines, decisions: Mapping[str, Decision]) -> None:
    """Replace the comments about these users. Another broker that shares the file may have a later one."""
    latest = dict(decisions)
    items = []
    for line in in_steps(lines.items):
        if (parsed := _parse(line)) and parsed[0] in latest:
            user_name, decision = parsed
            latest[user_name] = max(decision, latest[user_name])
        else:
            items.append(line)
    for user_name, (revision, is_removed) in latest.items():
        verb = "removed" if is_removed else "readmitted"
        items.append(lines.new_line(f"# pybroker {verb} user: {json.dumps(user_name)} at {revision}"))
    lines.items[:] = items


def _parse(line: str) -> tuple[str, Decision] | None:
    if not (start := START.match(line)) or not (rest := REST.fullmatch(line, start.end())):
        return None
    try:
        user_name = json.loads(rest[1])
        ban_key("user_name", user_name)
    except (ValueError, ConfigError):
        return None
    return user_name, Decision(int(rest[2]), is_removed=start[1].lower() == "removed")
