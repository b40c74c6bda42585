"""Describes a client from its connection, its last departure, its last refusal and its session."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from broker.core.state import Core
from broker.runtime.unix_time import unix_time

State = Literal["online", "offline", "refused"]


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceInfo:
    """What the broker knows about a ClientID. Times are Unix seconds, and None stands for unknown.

    Attributes:
        client_id: The ClientID.
        state: `online`, `offline`, or `refused` if that is the latest thing that happened to it.
        user_name: The user of its present or last connection.
        address: The address of that connection, or of the refused one.
        connected_at: When that connection began.
        active_at: When its last packet arrived.
        messages_received: The messages that it has published on that connection.
        messages_sent: The messages that were sent to it on that connection.
        connections: How often it has connected.
        left_at: When it last left.
        ended_by: `client`, `server` or `network`.
        left_reason: Why it last left.
        refused_at: When it was last refused.
        refused_reason: Why it was last refused.
        refusals: How often in a row it was refused for that reason.
    """

    client_id: str
    state: State
    user_name: str | None
    address: str | None
    connected_at: float | None
    active_at: float | None
    messages_received: int | None
    messages_sent: int | None
    connections: int
    left_at: float | None
    ended_by: str | None
    left_reason: str | None
    refused_at: float | None
    refused_reason: str | None
    refusals: int


def device_ids(core: Core) -> Iterator[str]:
    """Yield each known ClientID once. Do not await while iterating."""
    access = core.access
    history = access.devices.history
    sessions = core.sessions.client_ids()
    refused = [*core.stats.refusals.client_ids()]
    yield from dict.fromkeys((*access.client_ids(), *refused, *history.client_ids(), *sessions))


def describe_device(core: Core, client_id: str) -> DeviceInfo | None:
    """Return None if the broker knows nothing about the ClientID."""
    client = core.access.find(client_id)
    departure = core.access.devices.history.last_departure(client_id)
    refusal = core.stats.refusals.last_of(client_id)
    session = core.sessions.get(client_id)
    if client is None and session is None and departure is None and refusal is None:
        return None
    visit = client.describe_visit() if client is not None else departure.visit if departure else None
    state: State = "offline" if client is None else "online"
    address = visit.address if visit else None
    if client is None and refusal and (departure is None or refusal.time >= departure.left_at):
        state = "refused"
        address = refusal.address
    now = core.clock()
    wall = unix_time(core.store_time)

    def to_unix(moment: float) -> float:
        return round(wall - max(0.0, now - moment), 3)

    return DeviceInfo(
        client_id=client_id,
        state=state,
        user_name=visit.user_name if visit else None if session is None else session.user_name,
        address=address,
        connected_at=to_unix(visit.connected_at) if visit else None,
        active_at=to_unix(visit.active_at) if visit else None,
        messages_received=visit.received if visit else None,
        messages_sent=visit.sent if visit else None,
        connections=(departure.connections if departure else 0) + (client is not None),
        left_at=to_unix(departure.left_at) if departure else None,
        ended_by=departure.ended_by if departure else None,
        left_reason=departure.reason if departure else None,
        refused_at=to_unix(refusal.time) if refusal else None,
        refused_reason=refusal.text if refusal else None,
        refusals=refusal.times if refusal else 0,
    )
