"""The senders of messages and requests, as the core sees them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from broker.hook.base import ClientInfo, Origin
from broker.session.session import Session


class Source(Protocol):
    """A client of any front end, a will, the embedding program or `$SYS`. Hashed by identity."""

    @property
    def origin(self) -> Origin: ...

    @property
    def client_id(self) -> str: ...

    @property
    def info(self) -> ClientInfo | None:
        """The hooks' view of the sender. Read it only for a hook: an MQTT client creates it on first use."""

    @property
    def session(self) -> Session | None:
        """The sender's MQTT session, if it has one."""


@dataclass(frozen=True, slots=True, eq=False)
class Sender:
    """A Source without a connection."""

    origin: Origin
    client_id: str = ""
    info: ClientInfo | None = None
    session: Session | None = None
    # Judges the Response Topics of a sender to which the clients' permissions do not apply.
    allows_answer: Callable[[str], bool] | None = None


PROGRAM: Final = Sender("program")
SYS: Final = Sender("sys")
