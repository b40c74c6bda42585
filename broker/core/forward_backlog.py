"""What the queues tell a forward about its waiting messages."""

from __future__ import annotations

from typing import NamedTuple, Protocol

UNIT_SECONDS = {"days": 86400, "hours": 3600, "minutes": 60}


class WaitingMessage(NamedTuple):
    offset: int
    topic_name: str


class ForwardBacklog(NamedTuple):
    queue: str = ""
    waiting: int = 0
    share: float = 0.0  # of the nearest limit
    maximum_age: float = 0.0
    is_held_up: bool = False  # some topics wait for the end of an outage
    longest_wait: WaitingMessage | None = None
    is_stuck: bool = False  # no node has finished a message for a while
    is_late: bool = False  # messages are finished, but over a minute after their arrival
    held_room: str = ""  # names a message that keeps finished ones from being deleted
    dead_letters: int = 0
    dead_details: tuple[str, ...] = ()


class ForwardQueues(Protocol):
    """The methods take a forward's name."""

    def describe_forward(self, name: str, now: float) -> ForwardBacklog: ...

    def read_forward_note(self, name: str, key: str) -> str: ...

    async def write_forward_note(self, name: str, key: str, value: str) -> None: ...


def describe_duration(seconds: float) -> str:
    for unit, length in UNIT_SECONDS.items():
        if seconds >= 2 * length:
            return f"{seconds / length:.1f} {unit}"
    return f"{max(0, seconds):.0f} s"
