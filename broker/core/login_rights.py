"""Refuses a client whose topic rules would let it pass a denial, or would leave it no topic."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from broker.core.grants import Grant
from broker.core.rights import example_topics, has_any_topic
from broker.errors import NotAuthorized
from broker.runtime.diagnostics import quote

MAX_EXPLAINED_FILTERS = 10


class RefusedAfterLogin(NotAuthorized):
    """The credentials are valid, so this is no failed login. The ClientID is taken, or rights are missing."""


def check_denials(layers: Sequence[Grant], user_name: str | None, client_id: str) -> None:
    """Raise RefusedAfterLogin if the client may use a topic that a mistyped `deny` is meant to withhold."""
    for grant in layers:
        file = grant.listener_rules
        if file is not None and (cause := file.describe_reached_denial(layers, user_name, client_id)):
            raise RefusedAfterLogin(f"{cause}; correct the line and reload")


def check_any_topic(layers: Sequence[Grant], user_name: str | None, client_id: str) -> None:
    """Raise RefusedAfterLogin for a client without topics.

    Admitting it would delete its waiting messages, and in MQTT 3 acknowledge and drop those that it sends.
    """
    if not has_any_topic(layers, user_name, client_id):
        raise missing_rights_error(user_name, _find_denial(layers, user_name, client_id))


def missing_rights_error(user_name: str | None, denial: str = "") -> RefusedAfterLogin:
    subject = f"the login of {quote(user_name)}" if user_name else "the login of an anonymous client"
    if denial:
        return RefusedAfterLogin(f"{subject} grants no topics, because of the denial in {denial}")
    return RefusedAfterLogin(
        f"{subject} grants no topics; give it some in its `acl`, its rows of acl_query, its Permissions "
        "or acl.file"
    )


def _find_denial(layers: Sequence[Grant], user_name: str | None, client_id: str) -> str:
    """Return a line of an ACL file that denies the client a topic, preferably one that it is granted."""
    granted = islice(layers[0].granted_filters(user_name, client_id), MAX_EXPLAINED_FILTERS)
    for topic_filter in (*granted, "#"):
        topic_name = next(example_topics(topic_filter))
        for file in filter(None, (grant.listener_rules for grant in layers)):
            if line := file.describe_denial(user_name, client_id, topic_name):
                return line
    return ""
