"""Brings one password or ACL file up to date with a cluster's record. See `access_record`."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections import defaultdict
from operator import attrgetter
from typing import NamedTuple

from broker.auth.acl.file import RuleEdit, edit_rules, rules_by_subject
from broker.auth.acl.rules import EVERYONE, Subject
from broker.auth.password_file import edit_users, hashes_by_user
from broker.errors import BrokerError
from broker.operations.users.accounts import ChangedLine, is_denial
from broker.runtime.text_files import Lines, edit_lines, read_lines

COMMENT = "# pybroker cluster revision: "  # mosquitto_passwd needs a colon in every line
COMMENT_PATTERN = re.compile(re.escape(COMMENT) + r"([0-9]{1,20})\s*")
AUDIENCE_NAMES: dict[Subject, str] = {EVERYONE: "every client", None: "anonymous clients"}


class Entry(NamedTuple):
    """The last change to one line. Its `line.hashes` are the digests of all hashes that the user has had."""

    name: str  # of its record
    revision: int  # Unix time in microseconds, unless an earlier change has a later one
    line: ChangedLine


def digest_hash(encoded_hash: str) -> str:
    return hashlib.sha256(ascii(encoded_hash).encode()).hexdigest()[:16]


def revision_of(lines: Lines) -> int:
    """Return the newest revision that a file has, or 0."""
    return min((int(found[1]) for found in map(COMMENT_PATTERN.fullmatch, lines.items) if found), default=0)


class FileUpdate:
    def __init__(self, path: str, is_acl: bool, listener: str) -> None:
        self.path = path
        self.listener = listener  # one of those that use the file
        self._is_acl = is_acl
        self.entries: list[Entry] = []
        self.restored: list[str] = []  # whose changes the file lacked
        self.overridden: list[str] = []  # the users to whom an old file gives a hash that they never had
        self.undone: list[Entry] = []  # grants that the file has had, and that were then deleted in an editor

    def write(self) -> None:
        """Call this in a thread. Raise OSError or BrokerError."""
        self.entries.sort(key=attrgetter("revision"))
        lines = read_lines(self.path)
        is_current = revision_of(lines) >= self.entries[-1].revision
        self._change(lines)
        if self.restored:
            edit_lines(self.path, self._change)
        elif not is_current:
            with contextlib.suppress(OSError, BrokerError):  # a read-only file lacks only the comment
                edit_lines(self.path, self._change)

    def _change(self, lines: Lines) -> None:
        revision = revision_of(lines)
        latest = {(each.line.subject, each.line.rule): each for each in self.entries}.values()
        missed = [each.line for each in latest if each.revision > revision]
        granted = [each for each in latest if each.revision <= revision and each.line.value]
        (self._change_rules if self._is_acl else self._change_users)(lines, missed, granted)
        if missed:
            comment = lines.new_line(f"{COMMENT}{self.entries[-1].revision}")
            lines.items[:] = [comment, *(each for each in lines.items if not COMMENT_PATTERN.fullmatch(each))]

    def _change_users(self, lines: Lines, missed: list[ChangedLine], granted: list[Entry]) -> None:
        hashes = hashes_by_user(lines)
        self.undone = [each for each in granted if each.line.subject not in hashes]
        self.overridden = []
        wanted = {}
        for line in missed:
            user_name = str(line.subject)
            present = hashes.get(user_name)
            if present is not None and digest_hash(present) not in line.hashes:
                self.overridden.append(user_name)
            elif present != line.value:
                wanted[user_name] = line.value
        edit_users(lines, wanted)
        self.restored = list(wanted)

    def _change_rules(self, lines: Lines, missed: list[ChangedLine], granted: list[Entry]) -> None:
        rules = rules_by_subject(lines, self.path)
        absent = [each for each in granted if each.line.rule not in rules[each.line.subject]]
        self.undone = [each for each in absent if not is_denial(each.line.rule)]
        differences: defaultdict[Subject, set[str]] = defaultdict(set)
        for line in missed:
            if bool(line.value) != (line.rule in rules[line.subject]):
                differences[line.subject].add(line.rule)
        edits = {subject: RuleEdit(sorted(rules[subject] ^ each)) for subject, each in differences.items()}
        edit_rules(lines, self.path, edits)
        self.restored = [AUDIENCE_NAMES.get(subject, str(subject)) for subject in edits]
