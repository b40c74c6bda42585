"""The findings of `explain` under dynamic security."""

from __future__ import annotations

from collections.abc import Iterator

from broker.core.state import Core
from broker.dynamic_security.model import RECEIVE, SEND, SUBSCRIBE
from broker.operations.admin.findings import Finding, Level
from broker.operations.users.dynamic_users import current_model
from broker.runtime.diagnostics import quote
from broker.session.session import Session

VERBS = {SUBSCRIBE: "subscribe to", RECEIVE: "receive", SEND: "publish to"}
ADVICE = "Change its roles with `mosquitto_ctrl dynsec`."


def examine_roles(core: Core, session: Session, topic_name: str, filters: list[str]) -> Iterator[Finding]:
    """Name the role or default behind each action. *filters* are the session's that match the topic."""
    shown = core.subscriptions.permission_filter(filters[0]) if filters else topic_name
    for action, topic in ((SUBSCRIBE, shown), (RECEIVE, topic_name), (SEND, topic_name)):
        decision = current_model(core).decide(action, session.user_name, session.client_id, topic)
        text = f"{VERBS[action]} {quote(topic)}: {decision.describe(action)}."
        if decision.allows:
            yield Finding("ok", "authorized", f"It may {text}")
        else:
            level: Level = "warning" if action == SEND else "problem"  # the question is about receiving
            yield Finding(level, "not_authorized", f"It may not {text}", ADVICE)
