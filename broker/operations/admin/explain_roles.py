"""The findings of `explain` under dynamic security."""

from __future__ import annotations

from broker.core.state import Core
from broker.dynamic_security.model import RECEIVE, SEND, SUBSCRIBE
from broker.operations.admin.findings import Finding
from broker.operations.device_info import find_user
from broker.operations.users.dynamic_users import current_model
from broker.runtime.diagnostics import quote

VERBS = {SUBSCRIBE: "subscribe to", RECEIVE: "receive", SEND: "publish to"}
ADVICE = "Change its roles with `mosquitto_ctrl dynsec`."


def examine_reading(core: Core, client_id: str, topic_name: str, filters: list[str]) -> list[Finding]:
    """*filters* are the session's that match the topic."""
    shown = core.subscriptions.permission_filter(filters[0]) if filters else topic_name
    return [_examine(core, client_id, SUBSCRIBE, shown), examine_receiving(core, client_id, topic_name)]


def examine_receiving(core: Core, client_id: str, topic_name: str) -> Finding:
    return _examine(core, client_id, RECEIVE, topic_name)


def examine_writing(core: Core, client_id: str, topic_name: str) -> Finding:
    return _examine(core, client_id, SEND, topic_name)


def _examine(core: Core, client_id: str, action: str, topic: str) -> Finding:
    """Name the role or default that decides."""
    decision = current_model(core).decide(action, find_user(core, client_id), client_id, topic)
    text = f"{VERBS[action]} {quote(topic)}: {decision.describe(action)}."
    if decision.allows:
        return Finding("ok", "authorized", f"It may {text}")
    return Finding(
        "problem", "not_authorized", f"It may not {text}", ADVICE if decision.is_user_known else ""
    )
