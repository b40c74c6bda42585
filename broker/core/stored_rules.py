"""Keeps the topic permissions of a login with its stored session, as a note.

A restored session without this note queues every message that its subscriptions match, and those that its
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
    if not (isinstance(rules, LoginRules) and rules.is_complete and session.state_recorder is not None):
        delete_login_rules(core, session)
    elif core.journal.has_store:
        key = NOTE_PREFIX + session.client_id
        note = json.dumps(rules.rules, separators=(",", ":")).encode()
        if core.notes.get(key) != note:
            core.notes.put(key, note)


def delete_login_rules(core: Core, session: Session) -> None:
    core.notes.delete(NOTE_PREFIX + session.client_id)


def restore_login_rules(core: Core) -> None:
    """Give the restored sessions their rules."""
    for key, note in core.notes.items_with_prefix(NOTE_PREFIX):
        core.access.begin_enforcing()
        session = core.sessions.get(key.removeprefix(NOTE_PREFIX))
        grants = core.access.grants
        if session is None or grants is None or not grants.has_login_rules:
            core.notes.delete(key)
        else:
            rules = tuple(LoginRule(*fields) for fields in json.loads(note))
            session.ensure_optional().grant = Grant(
                LoginRules(rules, is_complete=True, _hash=hash(rules)), None
            )
    core.tree.forget_routes()
