"""Remembers the topics that each client was not allowed to use."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

MAX_CLIENTS: Final = 20_000
MAX_TEXT_CHARACTERS: Final = 300


@dataclass(slots=True)
class Denial:
    """A client's latest denial. It changes in place, because one message can be denied to hundreds."""

    time: float  # on the broker's clock
    topic: str
    total: int  # including the earlier ones
    is_current: bool  # the client has neither connected again nor been allowed that topic since


class Denials:
    """The denials of either writing or reading."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._is_paused = False
        self.by_client: OrderedDict[str, Denial] = OrderedDict()  # least recent first

    def of(self, client_id: str) -> Denial | None:
        return self.by_client.get(client_id[:MAX_TEXT_CHARACTERS])

    def record(self, client_id: str, topic: str) -> None:
        if self._is_paused:
            return
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        topic = topic[:MAX_TEXT_CHARACTERS]
        denial = self.by_client.get(client_id)
        if denial is None:
            self.add(client_id, Denial(self._clock(), topic, 1, is_current=True))
            return
        denial.time = self._clock()
        denial.topic = topic
        denial.total += 1
        denial.is_current = True
        self.by_client.move_to_end(client_id)

    def add(self, client_id: str, denial: Denial) -> None:
        """Keep the later of *denial* and the known one, with the sum of their totals."""
        client_id = client_id[:MAX_TEXT_CHARACTERS]
        if previous := self.by_client.pop(client_id, None):
            latest = previous if previous.time > denial.time else denial
            denial = Denial(latest.time, latest.topic, previous.total + denial.total, latest.is_current)
        self.by_client[client_id] = denial
        if len(self.by_client) > MAX_CLIENTS:
            self.by_client.popitem(last=False)

    def resolve(self, client_id: str, topic: str | None = None) -> None:
        """Note that the client may use *topic* now, or else that it has connected again."""
        denial = self.of(client_id) if self.by_client else None
        if denial and (topic is None or topic[:MAX_TEXT_CHARACTERS] == denial.topic):
            denial.is_current = False

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Record nothing while an operator asks what would happen."""
        self._is_paused = True
        try:
            yield
        finally:
            self._is_paused = False
