"""Remembers which clients may receive which topics, in a bounded amount of memory.

Hundreds of clients may subscribe to `dev/#` while the rules hide each other's topics. Nearly every pair of a
client and a topic is then a refusal, so a refusal takes only one bit.
"""

from __future__ import annotations

from typing import Final

from broker.core.grants import Grant

MAX_BYTES: Final = 16 << 20  # the cache is cleared when full
ENTRY_BYTES: Final = 512  # an estimate for a login or a topic, with its names
MAX_KEY_LENGTH: Final = 256  # characters of the User Name, ClientID and topic together


class LoginAnswers:
    """The answers for one login of a client."""

    __slots__ = ("allowed", "grant", "refused", "size", "user_name")

    def __init__(self, user_name: str | None, grant: Grant | None) -> None:
        self.user_name = user_name
        self.grant = grant
        self.allowed: set[str] = set()
        self.refused = 0  # has a bit for each topic's number
        self.size = 0


class ReadCache:
    """Answers by ClientID and topic. Those of a client hold only for the same User Name and rules."""

    def __init__(self) -> None:
        self._logins: dict[str, LoginAnswers] = {}
        self._topic_numbers: dict[str, int] = {}  # of the topics that have been refused
        self._size = 0

    def get(self, user_name: str | None, client_id: str, grant: Grant | None, topic_name: str) -> bool | None:
        """Return whether the client may receive the topic, or None if that is not known."""
        login = self._logins.get(client_id)
        if login is None or login.user_name != user_name or login.grant != grant:
            return None
        if topic_name in login.allowed:
            return True
        number = self._topic_numbers.get(topic_name)
        return False if number is not None and login.refused >> number & 1 else None

    def put(
        self, user_name: str | None, client_id: str, grant: Grant | None, topic_name: str, is_allowed: bool
    ) -> None:
        if len(user_name or "") + len(client_id) + len(topic_name) > MAX_KEY_LENGTH:
            return
        if self._size >= MAX_BYTES:
            self.clear()
        growth = 0
        login = self._logins.get(client_id)
        if login is None or login.user_name != user_name or login.grant != grant:
            self.forget_client(client_id)
            login = self._logins[client_id] = LoginAnswers(user_name, grant)
            growth = ENTRY_BYTES
        if is_allowed:
            login.allowed.add(topic_name)
            growth += ENTRY_BYTES
        else:
            bits = login.refused.bit_length()
            login.refused |= 1 << self._number_of(topic_name)
            growth += login.refused.bit_length() // 8 - bits // 8
        login.size += growth
        self._size += growth

    def _number_of(self, topic_name: str) -> int:
        number = self._topic_numbers.get(topic_name)
        if number is None:
            number = self._topic_numbers[topic_name] = len(self._topic_numbers)
            self._size += ENTRY_BYTES
        return number

    def forget_client(self, client_id: str) -> None:
        login = self._logins.pop(client_id, None)
        if login is not None:
            self._size -= login.size

    def clear(self) -> None:
        self._logins.clear()
        self._topic_numbers.clear()
        self._size = 0
