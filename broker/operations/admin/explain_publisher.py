"""The finding of `explain` about a client that may not publish to a topic."""

from __future__ import annotations

from typing import Any

from broker.core.denials import MAX_TEXT_CHARACTERS
from broker.core.grants import Grant
from broker.core.state import Core
from broker.operations.admin.findings import Finding
from broker.operations.device_info import find_user, last_visit
from broker.runtime.diagnostics import quote


def describe_user(user_name: str | None) -> str:
    return "anonymous" if user_name is None else f"user {quote(user_name)}"


def advise_rule(acl_file: str, grant: object, user_name: str | None, access: str, topic_name: str) -> str:
    """Say how to grant *access*, which is `read` or `write`, to the client with this Grant."""
    if isinstance(grant, Grant) and user_name and grant.is_namesake(user_name):
        return (
            f"Add that topic to the acl of its token, and remove any matching deny rule. In {acl_file}, "
            f"the grants for {describe_user(user_name)} are only for the user with that password."
        )
    place = "before the first user" if user_name is None else f"under {describe_user(user_name)}"
    rule = quote(f"topic {access} {topic_name}")
    return f"In {acl_file}, add {rule} {place}, remove any matching deny rule, and reload."


def was_denied_topic(core: Core, client_id: str, topic_name: str) -> bool:
    """Return True if the client's last denied message had this topic, and none has passed since."""
    denial = core.access.devices.denied_writes.of(client_id)
    return denial is not None and denial.is_current and denial.topic == topic_name[:MAX_TEXT_CHARACTERS]


def examine_publisher(core: Core, client_id: str, topic_name: str) -> Finding | None:
    """Return a "problem" if the rules deny publishing, or a "warning" if the client was denied otherwise.

    Under dynamic security, an "ok" names the role that allows it. No hook is asked, because it would take
    the question for a message.
    """
    grants = core.access.grants
    session = core.sessions.get(client_id)
    is_known = bool(session or last_visit(core, client_id))
    user_name = find_user(core, client_id)
    topic = quote(topic_name)
    if core.config.dynamic_security.file and is_known:
        from broker.operations.admin.explain_roles import examine_writing

        finding = examine_writing(core, client_id, topic_name)
        if finding.level == "problem" or not was_denied_topic(core, client_id, topic_name):
            return finding
    elif grants is not None and is_known:
        grant: Any = session.optional.grant if session else None
        if not grants.may_write(grant, user_name, client_id, topic_name):
            text = f"The access rules do not let this client ({describe_user(user_name)}) publish to {topic}."
            advice = "Let its login grant that topic for writing."
            if acl_file := core.config.acl.file:
                advice = advise_rule(acl_file, grant, user_name, "write", topic_name)
            return Finding("problem", "may_not_publish", text, advice)
    if was_denied_topic(core, client_id, topic_name):
        text = f"Its last message to {topic} was denied, but no known access rule denies that now."
        advice = "Let it publish again. If it is denied again, check its login and the may_publish hooks."
        return Finding("warning", "may_not_publish", text, advice)
    return None
