"""The topic permissions and the expiry that come with a login.

Tokens and the HTTP callback give them in the forms of EMQX, and Python logins as `Permissions`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass
from math import inf
from typing import Any, NamedTuple

from broker.errors import MqttError, NotAuthorized
from broker.hook.login import REPLY_PREFIX, Action, Login, TopicRules
from broker.runtime.diagnostics import quote
from broker.runtime.misspellings import advise_arguments
from broker.runtime.placeholders import refuse_placeholder
from broker.topic.match import EVERY_TOPIC, common_filters, covers, filters_overlap, match
from broker.topic.name import check_topic_filter, has_wildcard
from broker.topic.tree import WildcardFilters

MAX_RULES = 1000
MAX_UNIX_SECONDS = 10**11  # a larger time is in milliseconds by mistake, and would never be reached
PLACEHOLDER = re.compile(r"\$\{(clientid|username)\}")
ACTIONS: dict[str, tuple[Action, ...]] = {
    "publish": ("write",),
    "subscribe": ("read",),
    "all": ("read", "write"),
}
LIST_ACTIONS = {"pub": "publish", "sub": "subscribe", "all": "all"}


class LoginRule(NamedTuple):
    allows: bool
    action: Action
    topic_filter: str
    has_placeholders: bool

    def matches(self, user_name: str | None, client_id: str, topic_name: str) -> bool:
        if not self.has_placeholders:
            return self.topic_filter == EVERY_TOPIC or match(self.topic_filter, topic_name)
        names = {"clientid": client_id, "username": user_name or ""}
        used = [names[name] for name in PLACEHOLDER.findall(self.topic_filter)]
        if any(not name or has_wildcard(name) for name in used):  # it grants nothing, and denies for any name
            levels = self.topic_filter.split("/")
            widened = "/".join("+" if PLACEHOLDER.search(level) else level for level in levels)
            return not self.allows and match(widened, topic_name)
        if self.allows and self.topic_filter.startswith("${") and topic_name.startswith("$"):
            return False  # otherwise a client that calls itself `$queue` would get every queue
        return match(self.fill_names(user_name, client_id), topic_name)

    def fill_names(self, user_name: str | None, client_id: str) -> str:
        if not self.has_placeholders:
            return self.topic_filter
        names = {"clientid": client_id, "username": user_name or ""}
        return PLACEHOLDER.sub(lambda found: names[found[1]], self.topic_filter)


MAY_REPLY = LoginRule(True, "write", REPLY_PREFIX + "#", False)  # of no use to a client that gets no request


@dataclass(frozen=True, slots=True)
class LoginRules:
    """The first rule that matches decides. Implements TopicRules."""

    rules: tuple[LoginRule, ...]
    is_complete: bool
    _hash: int

    def decide(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool | None:
        for rule in self.rules:
            if rule.action == action and rule.matches(user_name, client_id, topic_name):
                return rule.allows
        return None

    def granted_filters(self, user_name: str | None, client_id: str) -> Iterator[str]:
        """Leave out the grants that an earlier rule denies, or trying each would take quadratic time."""
        denied = {action: WildcardFilters() for action in ACTIONS["all"]}
        for rule in self.rules:
            topic_filter = rule.fill_names(user_name, client_id)
            earlier = denied[rule.action]
            if not rule.allows:
                earlier.add(topic_filter)
            elif rule != MAY_REPLY and not any(
                covers(each, topic_filter) for each in earlier.find(topic_filter)
            ):
                yield topic_filter

    def rules_out(self, user_name: str | None, client_id: str, topic_filter: str) -> bool:
        """Return True if it is certain that no topic of *topic_filter* may be read."""
        granted = (each for each in self.rules if each.allows and each.action == "read")
        return self.is_complete and not any(
            filters_overlap(each.fill_names(user_name, client_id), topic_filter) for each in granted
        )

    def __hash__(self) -> int:
        return self._hash  # it is part of the key of every cached permission


class CombinedRules(NamedTuple):
    """Grants only what the rules of two logins both allow. Implements TopicRules."""

    earlier: TopicRules
    later: TopicRules
    is_complete: bool = True

    def decide(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool | None:
        question = (action, user_name, client_id, topic_name)
        verdicts = (self.earlier.decide(*question), self.later.decide(*question))
        if False in verdicts:
            return False
        return None if None in verdicts else True

    def granted_filters(self, user_name: str | None, client_id: str) -> Iterator[str]:
        later = list(self.later.granted_filters(user_name, client_id))
        return common_filters(self.earlier.granted_filters(user_name, client_id), later)


@dataclass(frozen=True, init=False)
class Permissions:
    """The topics that a client may use. A login returns it to admit the client.

    Every other topic is denied, except that the client may answer a `request`. The constructor raises
    ValueError for an invalid Topic Filter, and for one with `{name}`.

    Attributes:
        publish: The Topic Filters to which it may publish.
        subscribe: The Topic Filters from which it may receive messages.
    """

    publish: tuple[str, ...]
    subscribe: tuple[str, ...]

    @advise_arguments
    def __init__(self, *, publish: str | Iterable[str] = (), subscribe: str | Iterable[str] = ()) -> None:
        for name, value in (("publish", publish), ("subscribe", subscribe)):
            topic_filters = (value,) if isinstance(value, str) else tuple(value)
            for topic_filter in topic_filters:
                if not isinstance(topic_filter, str):
                    raise TypeError(f"{name} must be a list of Topic Filters, but has {topic_filter!r:.60}")
                refuse_placeholder(topic_filter)
                _check_filter(topic_filter, is_literal=True)
            object.__setattr__(self, name, topic_filters)
        if len(self.publish) + len(self.subscribe) > MAX_RULES:
            raise ValueError(f"Permissions can have at most {MAX_RULES} filters; use wildcards")


def restrict_login(login: Login | None, user_name: str, permissions: Permissions) -> Login:
    """Return a login with these permissions, and with the expiry and the limits of any earlier *login*."""
    rules = (
        *(LoginRule(True, "write", each, False) for each in permissions.publish),
        MAY_REPLY,
        *(LoginRule(True, "read", each, False) for each in permissions.subscribe),
    )
    granted = LoginRules(rules, True, hash(rules))
    result = Login(user_name) if login is None else copy(login)
    result.rules = granted if result.rules is None else CombinedRules(result.rules, granted)
    return result


def read_expiry(fields: Mapping[str, Any], source: str) -> float:
    """Return `expire_at` as Unix time, or infinity. Raise NotAuthorized, naming *source*."""
    value = fields.get("expire_at")
    if value is None:
        return inf
    if type(value) not in (int, float) or not 0 <= value < MAX_UNIX_SECONDS:
        raise NotAuthorized(f"expire_at in {source} must be Unix time in seconds")
    return float(value)


def read_rules(acl: object, source: str) -> LoginRules | None:
    """Return the rules of an `acl` member. Raise NotAuthorized for any that cannot be enforced."""
    if acl is None:
        return None
    try:
        entries = list(_convert_lists(acl)) if isinstance(acl, dict) else acl
        if not isinstance(entries, list):
            raise ValueError("expected a list of rules, or an object with pub, sub and all")
        if len(entries) > MAX_RULES:
            raise ValueError(f"it has more than {MAX_RULES} rules")
        rules = tuple(rule for entry in entries for rule in _parse_rule(entry))
    except ValueError as error:
        raise NotAuthorized(f"the acl in {source} is not understood: {error}") from None
    return LoginRules(rules, isinstance(acl, dict), hash(rules))


def _convert_lists(lists: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for name, topics in lists.items():
        if name not in LIST_ACTIONS or not isinstance(topics, list):
            raise ValueError(f"{quote(name)} is not a list called pub, sub or all")
        for topic in topics:
            if isinstance(topic, str):
                topic = topic.replace("%u", "${username}").replace("%c", "${clientid}")
            yield {"permission": "allow", "action": LIST_ACTIONS[name], "topic": topic}


def _parse_rule(entry: object) -> Iterator[LoginRule]:
    if not isinstance(entry, dict):
        raise ValueError("a rule must be an object")
    conditions = dict(entry)
    permission = conditions.pop("permission", None)
    action = conditions.pop("action", None)
    topic = conditions.pop("topic", None)
    if permission not in ("allow", "deny"):
        raise ValueError("permission must be allow or deny")
    if not isinstance(action, str) or action not in ACTIONS:
        raise ValueError("action must be publish, subscribe or all")
    if not isinstance(topic, str):
        raise ValueError("topic must be a string")
    for name, value in conditions.items():
        if (name, value) not in (("qos", [0, 1, 2]), ("retain", "all")):
            raise ValueError(f"the condition {quote(name)} is not supported")
    topic_filter = topic.removeprefix("eq ")
    is_literal = topic_filter != topic
    _check_filter(topic_filter, is_literal)
    for each in ACTIONS[action]:
        if is_literal and has_wildcard(topic_filter):
            if each == "write":  # no Topic Name equals a filter with a wildcard
                continue
            if permission == "deny":  # the rules apply to messages, whichever filter asked for them
                raise ValueError(f"{quote(topic)} cannot be denied; deny the topics without eq")
        has_placeholders = not is_literal and bool(PLACEHOLDER.search(topic_filter))
        yield LoginRule(permission == "allow", each, topic_filter, has_placeholders)


def _check_filter(topic_filter: str, is_literal: bool) -> None:
    if not is_literal and "${" in PLACEHOLDER.sub("", topic_filter):
        raise ValueError(f"{quote(topic_filter)} has an unknown placeholder")
    try:
        check_topic_filter(topic_filter.replace("$", "_", 1))  # `$share/#` is an ordinary filter here
    except MqttError as error:
        raise ValueError(f"invalid topic {quote(topic_filter)}: {error}") from None
