"""The result of built-in authentication, which stays with the connection, and its topic rules."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import Literal, Protocol

from broker.errors import NotAuthorized

Action = Literal["read", "write"]

REPLY_PREFIX = "$reply/"  # of the Response Topics that `request` makes up

# A key in a client's attributes: its User Name is in a password file, so it is not a misplaced password.
KNOWN_USER = "known_user"


def is_known_user(login: Login | None, attributes: Mapping[str, object]) -> bool:
    """Return True if a refused client's User Name may be shown. Any other may be a misplaced password."""
    return login is not None or KNOWN_USER in attributes


class LoginExpired(NotAuthorized):
    """The credentials were valid once. The client should fetch a new token and connect again."""


class TopicRules(Protocol):
    """The rules of an ACL file, or the permissions that came with a login."""

    def decide(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool | None:
        """Return True if a rule grants the action, False if one denies it, and None if none applies."""

    def granted_filters(self, user_name: str | None, client_id: str) -> Iterable[str]:
        """Return filters that cover all topics that the rules grant. Denials are not taken into account."""

    @property
    def is_complete(self) -> bool:
        """True if no other rules may grant what these do not mention."""


def join_topic(group: str, queue: str) -> str:
    """Return the topic that a rule denies to keep a client out of a group."""
    return f"$share/{group}/$queue/{queue}"


def move_topic(group: str, queue: str) -> str:
    """Return the topic that a rule denies to keep a member from moving its group."""
    return f"$seek/{group}/$queue/{queue}"


@dataclass(slots=True)
class Login:
    """A verified identity. The broker closes the connection when it expires or fails `check`."""

    user_name: str
    expires_at: float = inf  # seconds since 1970
    rules: TopicRules | None = None
    has_token_rules: bool = False  # its token has an `acl`, so the name may be one that the bearer chose

    def check(self) -> None:
        """Raise NotAuthorized if a reload has withdrawn the credentials."""

    async def before_subscribe(self, client_id: str, topic_filter: str) -> None:
        """Fetch the rules again, if they may have gained this filter since the login."""


class CertificateLogin(Login):
    """An identity taken from a client certificate or a pre-shared key, which needs no password."""

    __slots__ = ()
