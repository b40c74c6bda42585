"""Keeps the topic permissions of a login with its stored session: as a note, or in a cluster's record.

A restored session without them queues every message that its subscriptions match, and those that its
next login may not read are removed then.
"""

from __future__ import annotations

import json

from broker.core.grants import Grant
from broker.core.state import Core
from broker.hook.restrictions import LoginRule, LoginRules
from broker.session.session import Session

NOTE_PREFIX = "$rules/"


def save_login_rules(core: Core, session: Session) -> None:
    """Store the rules of the session's new connection, unless they depend on its listener as well."""
    grant = session.optional.grant
    rules = grant.login_rules if isinstance(grant, Grant) else None
    stored = b""
    if isinstance(rules, LoginRules) and rules.is_complete and session.state_recorder is not None:
        stored = json.dumps(rules.rules, separators=(",", ":")).encode()
    key = NOTE_PREFIX + session.client_id
    if core.sessions.directory.is_shared:
        core.sessions.directory.save_login_rules(session.client_id, stored)
    elif not stored:
        core.notes.delete(key)
    elif core.journal.has_store and core.notes.get(key) != stored:
        core.notes.put(key, stored)


def delete_login_rules(core: Core, session: Session) -> None:
    core.notes.delete(NOTE_PREFIX + session.client_id)


def restore_login_rules(core: Core) -> None:
    """Give the restored sessions their rules."""
    for key, note in core.notes.items_with_prefix(NOTE_PREFIX):
        core.access.begin_enforcing()
        session = core.sessions.get(key.removeprefix(NOTE_PREFIX))
        if session is None or not restore_grant(core, session, note):
            core.notes.delete(key)
    core.tree.forget_routes()


def restore_grant(core: Core, session: Session, stored: bytes) -> bool:
    """Give a session its stored rules. Return False instead if logins no longer come with rules."""
    grants = core.access.grants
    if grants is None or not grants.has_login_rules:
        return False
    rules = tuple(LoginRule(*fields) for fields in json.loads(stored))
    session.ensure_optional().grant = Grant(LoginRules(rules, is_complete=True, _hash=hash(rules)), None)
    return True
