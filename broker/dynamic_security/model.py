"""Clients, groups and roles, and the decisions that follow from them. This module does no I/O.

Entries never change. A command replaces them in a copy of the `Model`, so the event loop can keep using the
original until the copy has been saved.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from broker.runtime.diagnostics import quote

SEND = "publishClientSend"
RECEIVE = "publishClientReceive"
SUBSCRIBE = "subscribe"
UNSUBSCRIBE = "unsubscribe"
ACTIONS = (SEND, RECEIVE, SUBSCRIBE, UNSUBSCRIBE)
# The action that each type of ACL decides, in the order in which a role asks its ACLs.
ACL_TYPES = {
    SEND: SEND,
    RECEIVE: RECEIVE,
    "subscribeLiteral": SUBSCRIBE,
    "subscribePattern": SUBSCRIBE,
    "unsubscribeLiteral": UNSUBSCRIBE,
    "unsubscribePattern": UNSUBSCRIBE,
}
ACL_RANKS = {acl_type: rank for rank, acl_type in enumerate(ACL_TYPES)}
MISPLACED_WILDCARD = re.compile(r"[^/][+#]|\+[^/]|#.", re.DOTALL)

Links = tuple[tuple[str, int], ...]  # names and priorities, in the order in which they are asked


class Acl(NamedTuple):
    acl_type: str
    topic: str
    priority: int
    allow: bool


class Client(NamedTuple):
    name: str
    text_name: str | None = None
    text_description: str | None = None
    client_id: str | None = None
    is_disabled: bool = False
    hash_members: tuple[tuple[str, str | int], ...] = ()  # as they are in the file
    password_hash: str | None = None  # as in a password file; None if there is no valid one
    roles: Links = ()
    groups: Links = ()


class Group(NamedTuple):
    name: str
    text_name: str | None = None
    text_description: str | None = None
    roles: Links = ()


class Role(NamedTuple):
    name: str
    text_name: str | None = None
    text_description: str | None = None
    allows_wildcards: bool = True
    acls: tuple[Acl, ...] = ()  # in the order in which they are asked


class Decision(NamedTuple):
    allows: bool
    role: str | None = None  # None if the default has decided
    acl: Acl | None = None  # None if the role forbids wildcards
    is_user_known: bool = True

    def describe(self, action: str) -> str:
        """Return a clause that names the role or default."""
        verb = "allows" if self.allows else "denies"
        if not self.is_user_known:
            return "dynamic security has no such user"
        if self.role is None:
            return f"no role mentions it, and the default for {action} {verb} it"
        if self.acl is None:
            return f"the role {quote(self.role)} forbids wildcards (allowwildcardsubs)"
        return f"the role {quote(self.role)} {verb} it ({self.acl.acl_type} {quote(self.acl.topic)})"


@dataclass(slots=True, eq=False)
class Model:
    """The contents of one file. Every link names an entry that exists."""

    clients: dict[str, Client] = field(default_factory=dict)
    groups: dict[str, Group] = field(default_factory=dict)
    roles: dict[str, Role] = field(default_factory=dict)
    defaults: dict[str, bool] = field(default_factory=lambda: dict.fromkeys(ACTIONS, False))
    anonymous_group: str | None = None
    change_index: int | None = None  # mosquitto 2.0 writes none

    def copy(self) -> Model:
        return replace(
            self,
            clients=self.clients.copy(),
            groups=self.groups.copy(),
            roles=self.roles.copy(),
            defaults=self.defaults.copy(),
        )

    def roles_of(self, user_name: str | None) -> Iterator[Role]:
        """Yield the roles of a known user, or of anonymous clients, in the order in which they are asked."""
        if user_name is None:
            groups: Links = () if self.anonymous_group is None else ((self.anonymous_group, 0),)
        else:
            client = self.clients[user_name]
            groups = client.groups
            for name, _ in client.roles:
                yield self.roles[name]
        for group, _ in groups:
            for name, _ in self.groups[group].roles:
                yield self.roles[name]

    def decide(self, action: str, user_name: str | None, client_id: str, topic: str) -> Decision:
        """Ask the roles and then the default. *topic* is a filter for SUBSCRIBE and UNSUBSCRIBE."""
        if user_name is not None and user_name not in self.clients:
            return Decision(allows=False, is_user_known=False)
        needs_wildcards = action == SUBSCRIBE and ("+" in topic or "#" in topic)
        for role in self.roles_of(user_name):
            if needs_wildcards and not role.allows_wildcards:
                return Decision(False, role.name)
            for acl in role.acls:
                if ACL_TYPES[acl.acl_type] == action:
                    verdict = _ask(acl, topic, user_name, client_id)
                    if verdict is not None:
                        return Decision(verdict, role.name, acl)
        return Decision(self.defaults[action] and not topic.startswith("$CONTROL"))

    def state_of(self, user_name: str | None) -> object:
        """Return a value that changes whenever the user's clients must be disconnected."""
        if user_name is None:
            login = None
        elif (client := self.clients.get(user_name)) is not None:
            login = (client.password_hash, client.client_id, client.is_disabled)
        else:
            return None
        return login, [(role.name, role.allows_wildcards, role.acls) for role in self.roles_of(user_name)]


def sort_links(links: Iterable[tuple[str, int]]) -> Links:
    """Order by falling priority, and then by name. Of duplicates, the first counts."""
    unique: dict[str, int] = {}
    for name, priority in links:
        unique.setdefault(name, priority)
    return tuple(sorted(unique.items(), key=lambda link: (-link[1], link[0])))


def has_link(links: Links, name: str) -> bool:
    return any(each == name for each, _ in links)


def without_link(links: Links, name: str) -> Links:
    return tuple(link for link in links if link[0] != name)


def rank_acl(acl: Acl) -> tuple[int, int]:
    return ACL_RANKS[acl.acl_type], -acl.priority


def _ask(acl: Acl, topic: str, user_name: str | None, client_id: str) -> bool | None:
    """Return None if the ACL does not apply."""
    pattern = acl.topic
    if acl.acl_type.endswith("Literal"):
        return acl.allow if pattern == topic else None
    if (topic[:1] == "$") != (pattern[0] == "$"):
        return None
    if MISPLACED_WILDCARD.search(pattern):  # mosquitto denies the topic once it reaches the mistake
        is_reached = "#" in pattern[:-1] or topic.startswith(re.split("[+#%]", pattern)[0])
        return False if is_reached else None
    return acl.allow if _covers(pattern.split("/"), topic.split("/"), user_name, client_id) else None


def _covers(pattern: list[str], levels: list[str], user_name: str | None, client_id: str) -> bool:
    """Return True if a topic or filter asks for nothing beyond the pattern."""
    for index, expected in enumerate(pattern):
        if expected == "#":
            return True
        if index == len(levels) or (level := levels[index]) == "#":
            return False
        if expected in ("%u", "%c"):
            if level in ("", "+") or level != (user_name if expected == "%u" else client_id):
                return False
        elif expected not in ("+", level):
            return False
    return len(levels) == len(pattern)
