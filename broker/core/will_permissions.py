"""Keeps the answer of `may_publish` about each stored will.

A restart loses everything about a connection except its ClientID and User Name, so hooks could no longer
decide correctly. They are asked while they still can, and the answer is committed with the will as a note.
"""

from __future__ import annotations

from broker.core.grants import has_own_rules
from broker.core.source import Sender
from broker.core.state import Core
from broker.hook.base import ClientInfo
from broker.hook.login import Login
from broker.hook.restrictions import LoginRules
from broker.session.session import Session
from broker.session.will import set_will_client_info

NOTE_PREFIX = "$will/"
ALLOWED = b"1"
ALLOWED_WITH_LOGIN_RULES = b"2"  # so the ACL files alone cannot judge the will again
REFUSED = b"0"
LOST_RULES = LoginRules((), is_complete=True, _hash=hash(()))  # in the place of rules that were not stored


def save_will_permission(core: Core, session: Session) -> None:
    """Store the hooks' current answer about the session's will, or delete it if there is no will."""
    permissions = core.access.permissions
    if permissions is not None and core.sessions.directory.is_shared:
        session.save()  # in a cluster the answer is part of the session's record
    if permissions is None or not core.journal.has_store:
        return
    key = NOTE_PREFIX + session.client_id
    info = session.optional.will_client_info
    if session.will is None:
        permissions.restored_wills.pop(session.client_id, None)
        core.notes.delete(key)
    elif isinstance(info, ClientInfo) and not info.restored:
        permissions.restored_wills.pop(session.client_id, None)
        source = Sender("will", session.client_id, info)
        answer = ALLOWED_WITH_LOGIN_RULES if has_own_rules(info) else ALLOWED
        if not core.admission.may_publish(source, session.will.message.topic_name):
            answer = REFUSED
        if core.notes.get(key) != answer:
            core.notes.put(key, answer)


def restored_client_info(session: Session, *, had_login_rules: bool = False) -> ClientInfo:
    """Return an identity without privileges for a will whose connection is no longer known."""
    info = ClientInfo(
        session.client_id, session.version, session.user_name,
        address="", transport="", local=False, restored=True,
    )  # fmt: skip
    if had_login_rules:
        info.login = Login(session.user_name or "", rules=LOST_RULES)
    return info


def restore_will_permissions(core: Core) -> None:
    """Give each restored will an identity without privileges, and load the stored answers."""
    for session in core.sessions:
        if session.will is not None and session.optional.will_client_info is None:
            had_rules = core.notes.get(NOTE_PREFIX + session.client_id) == ALLOWED_WITH_LOGIN_RULES
            set_will_client_info(session, restored_client_info(session, had_login_rules=had_rules))
    for key, answer in core.notes.items_with_prefix(NOTE_PREFIX):
        core.access.begin_enforcing()
        permissions = core.access.permissions
        owner = core.sessions.get(key.removeprefix(NOTE_PREFIX))
        if permissions is None or owner is None or owner.will is None:
            core.notes.delete(key)  # nothing would keep it up to date
        else:
            permissions.restored_wills[owner.client_id] = answer != REFUSED
