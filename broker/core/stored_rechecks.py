"""Stores that a session's messages must be checked again: as a note, or in a cluster's record.

`user_may_receive` and the access rules are asked after every restart. `can_read` may not know the client
then, and would refuse everything. So its check is stored only if a right seems withdrawn, and together with
the topics that it has still allowed, about which it is not asked again.

The stored value is a JSON list of the flags and those topics. It also holds an owed check of the
subscriptions, as a further flag, and each filter that such a check has withdrawn, after a null character.
"""

from __future__ import annotations

import json
from collections.abc import Iterable

from broker.core.state import Core
from broker.session.optional import Recheck
from broker.session.session import Session

NOTE_PREFIX = "$recheck/"
SUBSCRIPTIONS_FLAG = 8  # beside those of `Recheck`
WITHDRAWN_MARK = "\0"  # no topic has it


def save_recheck(core: Core, session: Session, allowed_topics: Iterable[str]) -> None:
    """Store the check that the session's messages are owed."""
    if session.state_recorder is not None:
        optional = session.ensure_optional()
        optional.stored_recheck = (int(optional.recheck), tuple(sorted(allowed_topics)))
        store_owed_checks(core, session)


def settle_recheck(core: Core, session: Session) -> None:
    """Forget the check of the messages. That of the subscriptions stays."""
    if session.optional.stored_recheck is not None:
        session.ensure_optional().stored_recheck = None
    store_owed_checks(core, session)


def store_owed_checks(core: Core, session: Session) -> None:
    optional = session.optional
    flags, allowed_topics = optional.stored_recheck or (0, ())
    if optional.owes_subscription_check:
        flags |= SUBSCRIPTIONS_FLAG
    if optional.withdrawn_filters:
        flags |= Recheck.USER
    if flags and session.state_recorder is not None:
        fields = [
            int(flags),
            [*allowed_topics, *(WITHDRAWN_MARK + each for each in optional.withdrawn_filters)],
        ]
        _store(core, session, json.dumps(fields, separators=(",", ":")).encode())
    else:
        delete_recheck(core, session)


def delete_recheck(core: Core, session: Session) -> None:
    _store(core, session, b"")


def _store(core: Core, session: Session, stored: bytes) -> None:
    key = NOTE_PREFIX + session.client_id
    if core.sessions.directory.is_shared:
        core.sessions.directory.save_recheck(session.client_id, stored)
    elif not stored:
        core.notes.delete(key)
    elif core.notes.get(key) != stored:
        core.notes.put(key, stored)


def restore_rechecks(core: Core) -> None:
    for key, note in core.notes.items_with_prefix(NOTE_PREFIX):
        session = core.sessions.get(key.removeprefix(NOTE_PREFIX))
        if session is None or not core.hooks.has_hooks:
            core.notes.delete(key)
        else:
            restore_recheck(session, note)


def restore_recheck(session: Session, stored: bytes) -> None:
    flags, texts = json.loads(stored)
    optional = session.ensure_optional()
    optional.owes_subscription_check |= bool(flags & SUBSCRIPTIONS_FLAG)
    optional.withdrawn_filters = tuple(each[1:] for each in texts if each.startswith(WITHDRAWN_MARK))
    flags &= ~SUBSCRIPTIONS_FLAG
    allowed_topics = tuple(each for each in texts if not each.startswith(WITHDRAWN_MARK))
    optional.stored_recheck = (flags, allowed_topics) if flags else None
    if Recheck.ALL_HOOKS not in optional.recheck:  # a hook's `init` may have called `ask_again`
        optional.allowed_topics = frozenset(allowed_topics)
    optional.recheck |= Recheck(flags)
