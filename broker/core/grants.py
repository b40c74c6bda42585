"""Topic rules that differ between clients: the ACL of each listener, and the permissions of each login."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple, Protocol

from broker.core.reload import prepare_all
from broker.hook.base import ClientInfo, HookBase
from broker.hook.login import Action, TopicRules, join_topic, move_topic


class RuleFile(TopicRules, Protocol):
    def describe_access(self) -> list[str]: ...

    def access_warnings(self, users: frozenset[str] | None) -> list[str]: ...


class Grant(NamedTuple):
    """The rules of one connection. Its session keeps them while the client is offline."""

    login_rules: TopicRules | None
    listener_rules: TopicRules | None

    def decide(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool | None:
        """Ask the login's rules, then the listener's. Return None if neither mentions the topic."""
        for rules in self:
            if rules is not None:
                verdict = rules.decide(action, user_name, client_id, topic_name)
                if verdict is not None or rules.is_complete:
                    return verdict
        return None

    def allows(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool:
        """Without any rules, everything is allowed. With some, whatever they do not grant is denied."""
        return self == UNRESTRICTED or bool(self.decide(action, user_name, client_id, topic_name))


UNRESTRICTED = Grant(None, None)


class Grants(HookBase):
    """Enforces each client's Grant. It replaces the `AclFile` hook when one file cannot serve all clients.

    `user_may_receive` does not know the connection, so `ReadPermissions` asks `may_read` instead.
    """

    id = "acl"
    checks_restored_wills = True

    def __init__(
        self, files: Mapping[str, RuleFile | None], default_path: str, has_login_rules: bool
    ) -> None:
        """*files* are by path, with None for "". *default_path* is for clients that use no listener."""
        self._files = files
        self._default = Grant(None, files[default_path])
        self._by_listener: dict[str, Grant] = {}  # by bound URL
        self.has_login_rules = has_login_rules

    def add_listener(self, url: str, path: str) -> None:
        self._by_listener[url] = Grant(None, self._files[path])

    def of(self, client: ClientInfo) -> Grant:
        grant = self._by_listener.get(client.listener, self._default)
        login = client.login
        return grant if login is None or login.rules is None else Grant(login.rules, grant.listener_rules)

    def may_publish(self, client: ClientInfo, topic_name: str) -> bool:
        if client.restored:  # the answer from before the restart applies too
            return self._may_be_allowed("write", client.user_name, client.client_id, topic_name)
        return self.of(client).allows("write", client.user_name, client.client_id, topic_name)

    def may_read(self, grant: Grant | None, user_name: str | None, client_id: str, topic_name: str) -> bool:
        """*grant* is None for a restored session, whose messages are checked again when it resumes."""
        if grant is None:
            return self._may_be_allowed("read", user_name, client_id, topic_name)
        return grant.allows("read", user_name, client_id, topic_name)

    def may_join_group(self, client: ClientInfo, group: str, queue: str) -> bool:
        topic_name = join_topic(group, queue)
        return self.of(client).decide("read", client.user_name, client.client_id, topic_name) is not False

    def may_move_group(self, client: ClientInfo, group: str, queue: str) -> bool:
        topic_name = move_topic(group, queue)
        return self.of(client).decide("read", client.user_name, client.client_id, topic_name) is not False

    def _may_be_allowed(self, action: Action, user_name: str | None, client_id: str, topic_name: str) -> bool:
        """Return True if the client could have the permission, on some listener or through its login."""
        grants = self._by_listener.values() or [Grant(None, file) for file in self._files.values()]
        return self.has_login_rules or any(
            grant.allows(action, user_name, client_id, topic_name) for grant in grants
        )

    def prepare_reload(self) -> Callable[[], None]:
        return prepare_all(self._files.values())

    def describe_access(self) -> Iterator[str]:
        if self.has_login_rules:
            yield "a login may set a client's topics"
        for path, file in self._files.items():
            if file is None:
                yield "without an ACL file: every topic"
            else:
                yield f"with {path}:"
                yield from (f"  {line}" for line in file.describe_access())

    def access_warnings(self, users: frozenset[str] | None) -> list[str]:
        return [text for file in self._files.values() if file for text in file.access_warnings(users)]
