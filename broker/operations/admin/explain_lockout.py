"""The finding of `explain` about a client that is offline and cannot return."""

from __future__ import annotations

import shlex

from broker.core.state import Core
from broker.operations.admin.findings import Finding
from broker.operations.device_info import find_user, last_visit
from broker.runtime.diagnostics import describe_duration, quote

ADVICE_FOR_MISSING_USER = "Add that user again, or give the device another one."
BAN_NOUNS = {"address": "address", "user_name": "user", "client_id": "client ID"}


def add_lockout(core: Core, client_id: str, findings: list[Finding]) -> list[Finding]:
    """Put a lockout first, and take away the advice to reconnect."""
    lockout = None if core.access.find(client_id) else _find_lockout(core, client_id)
    if lockout is None:
        return findings
    return [lockout, *(each._replace(advice="") if each.code == "offline" else each for each in findings)]


def _find_lockout(core: Core, client_id: str) -> Finding | None:
    access = core.access
    visit = last_visit(core, client_id)
    user_name = find_user(core, client_id)
    if ban := access.bans.find(visit.address if visit else "", user_name, client_id):
        text = f"It cannot connect, because the {BAN_NOUNS[ban.kind]} {quote(ban.value)} is banned"
        advice = "Lift the ban on the Users page, or with `pybroker ctl unban`."
        if ban.expires_in is None:
            return Finding("problem", "locked_out", f"{text}.", advice)
        return Finding(
            "delay", "locked_out", f"{text} for another {describe_duration(ban.expires_in)}.", advice
        )
    if user_name is None:
        return None
    if core.config.dynamic_security.file:
        from broker.operations.users.dynamic_users import current_model

        account = current_model(core).clients.get(user_name)
        if account is None:
            text = f"It cannot connect as before, because dynamic security has no user {quote(user_name)}."
            return Finding("problem", "locked_out", text, ADVICE_FOR_MISSING_USER)
        if account.is_disabled:
            text = f"It cannot connect, because the user {quote(user_name)} is disabled."
            advice = f"Enable it with `mosquitto_ctrl dynsec enableClient {shlex.quote(user_name)}`."
            return Finding("problem", "locked_out", text, advice)
    if access.verifies_names and not access.can_log_in(user_name):
        text = f"It cannot connect as before, because the user {quote(user_name)} no longer has a login."
        return Finding("problem", "locked_out", text, ADVICE_FOR_MISSING_USER)
    return None
