"""Applies the changes to users and rules that nodes of release 0.4.0 have recorded.

Those nodes left no revision in their files, so a file that lacks a change may also have been edited since.
The live nodes decide: a file that equals one of theirs stays as it is. A lone node applies only removals.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Collection
from typing import Any, NamedTuple

from broker.auth.acl.rules import Subject
from broker.core.cluster import ClusterNode
from broker.core.state import Core
from broker.errors import BrokerError
from broker.operations.node_requests import FINGERPRINTS_COMMAND
from broker.operations.users.accounts import AUDIENCES, Accounts, is_denial, list_briefly
from broker.operations.users.file_update import revision_of
from broker.operations.users.user_changes import normalize_rules
from broker.runtime.text_files import read_lines

log = logging.getLogger("broker.cluster")

KIND = "access"
ANSWER_SECONDS = 5


class OldRequest(NamedTuple):
    listener: str
    subject: Subject
    is_removal: bool
    arguments: dict[str, Any]


async def find_old_requests(core: Core, cluster: ClusterNode) -> list[OldRequest]:
    """Return the requests that are newer than the revisions in this node's files, oldest first."""
    found = []
    revisions: dict[str, int] = {}  # by listener
    for _, record in sorted(cluster.shared_values(KIND).items()):
        began_at, method, _, arguments = json.loads(record)
        listener = arguments["listener"]
        try:
            if listener not in revisions:
                revisions[listener] = await asyncio.to_thread(_read_revision, Accounts(core, listener))
        except BrokerError:  # this node lacks the listener or its files
            continue
        if began_at * 1e6 > revisions[listener]:
            subject = arguments["user_name"] if "user_name" in arguments else AUDIENCES[arguments["audience"]]
            found.append(OldRequest(listener, subject, method == "DELETE", arguments))
    return found


def _read_revision(accounts: Accounts) -> int:
    paths = filter(None, (accounts.password_path, accounts.acl_path))
    return max((revision_of(read_lines(path)) for path in paths), default=0)


async def apply_old_requests(
    core: Core, cluster: ClusterNode, requests: list[OldRequest], newer: Collection[tuple[Subject, str]]
) -> None:
    """Leave the lines in *newer* alone, each given as a subject and a rule. Raise BrokerError."""
    answers = await cluster.ask_all(FINGERPRINTS_COMMAND, timeout=ANSWER_SECONDS)
    others = [json.loads(each)[1] for each in answers.values()]
    latest = {(each.listener, each.subject): each for each in requests}
    removals = [each for each in latest.values() if each.is_removal]
    for step in (removals, requests if others else []):
        before = await asyncio.to_thread(Accounts(core).fingerprints)
        chosen = [each for each in step if before not in others or (each.listener and step is removals)]
        for request in chosen:
            await _apply(Accounts(core, request.listener), request, newer)
        if before != await asyncio.to_thread(Accounts(core).fingerprints):
            names = list(dict.fromkeys(each.arguments.get("audience", str(each.subject)) for each in chosen))
            log.warning("applied the changes that pybroker 0.4.0 recorded for %s", list_briefly(names))


async def _apply(accounts: Accounts, request: OldRequest, newer: Collection[tuple[Subject, str]]) -> None:
    subject = request.subject
    arguments = request.arguments
    if accounts.acl_path and (request.is_removal or "rules" in arguments):
        old = normalize_rules(arguments["remove"]) if arguments.get("keep") else accounts.rules_of(subject)
        if "keep" not in arguments:  # adding or removing a user must not lift a restriction
            old = [each for each in old if not is_denial(each)]
        new = [each for each in normalize_rules(arguments.get("rules", ())) if (subject, each) not in newer]
        await accounts.write_rules(subject, new, [each for each in old if (subject, each) not in newer])
    if (
        accounts.password_path
        and (request.is_removal or "password" in arguments)
        and (subject, "") not in newer
    ):
        await accounts.write_password(str(subject), arguments.get("password"))
