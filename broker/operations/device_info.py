"""Describes a client from its connection, its last departure, its last refusal and its session."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Literal

from broker.core.denials import MAX_TEXT_CHARACTERS, Denial
from broker.core.devices import UNKNOWN_TIME, Departure, Visit
from broker.core.state import Core
from broker.runtime.unix_time import unix_time
from broker.stats import Refusal

State = Literal["online", "offline", "refused"]
ToUnix = Callable[[float], float]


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
        refused_user_name: The unverified User Name that it sent then. It may be a misplaced password.
        refusals: How often in a row it was refused for that reason.
        is_denied: Whether its present or last connection was denied a topic that it has not been allowed
            since. Reading counts only if that connection has received nothing.
        denied_writes: How many of its messages were denied, on all its connections.
        denied_write_topic: The topic of the last of them.
        denied_write_at: When that was.
        denied_reads: How often it was denied reading. Several messages on one topic may count once.
        denied_read_topic: The last such topic.
        denied_read_at: When that was.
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
    refused_user_name: str | None = None
    refusals: int
    is_denied: bool = False
    denied_writes: int = 0
    denied_write_topic: str | None = None
    denied_write_at: float | None = None
    denied_reads: int = 0
    denied_read_topic: str | None = None
    denied_read_at: float | None = None


def device_ids(core: Core) -> Iterator[str]:
    """Yield each known ClientID once. Do not await while iterating."""
    connected = [*core.access.client_ids()]
    sessions = [*core.sessions.client_ids()]
    remembered = (*core.stats.refusals.client_ids(), *core.access.devices.history.client_ids())
    # The history keeps only the start of a long ClientID, which must not look like another device.
    starts = {each[:MAX_TEXT_CHARACTERS] for each in connected + sessions if len(each) > MAX_TEXT_CHARACTERS}
    yield from dict.fromkeys((*connected, *(each for each in remembered if each not in starts), *sessions))


def state_of(
    departure: Departure | None, refusal: Refusal | None, *, is_connected: bool, has_session: bool
) -> State | None:
    """Return None if the broker knows nothing about the ClientID."""
    if is_connected:
        return "online"
    if refusal and (departure is None or refusal.time >= departure.left_at):
        return "refused"
    return "offline" if departure or has_session else None


def last_visit(core: Core, client_id: str) -> Visit | None:
    """Return the present connection, or else the last one."""
    if (client := core.access.find(client_id)) is not None:
        return client.describe_visit()
    departure = core.access.devices.history.last_departure(client_id)
    return departure.visit if departure else None


def find_node(core: Core, state: State, departure: Departure | None) -> str | None:
    """Return the name of the node that has seen a device in this state, or None for a single broker."""
    if core.cluster is None:
        return None
    return (departure.node if departure and state == "offline" else "") or core.cluster.name


def find_user(core: Core, client_id: str) -> str | None:
    """Return the user of the client's session, or else of its last connection."""
    known = core.sessions.get(client_id) or last_visit(core, client_id)
    return known.user_name if known else None


def is_denied(core: Core, client_id: str) -> bool:
    """Denied reading does not always count, because a subscriber to `#` may be meant to get only a part."""
    devices = core.access.devices
    if (write := devices.denied_writes.of(client_id)) and write.is_current:
        return True
    read = devices.denied_reads.of(client_id)
    return bool(read and read.is_current and (visit := last_visit(core, client_id)) and not visit.sent)


def describe_device(core: Core, client_id: str) -> DeviceInfo | None:
    """Return None if the broker knows nothing about the ClientID."""
    devices = core.access.devices
    departure = devices.history.last_departure(client_id)
    refusal = core.stats.refusals.last_of(client_id)
    session = core.sessions.get(client_id)
    is_connected = core.access.find(client_id) is not None
    state = state_of(departure, refusal, is_connected=is_connected, has_session=session is not None)
    if state is None:
        return None
    now = core.clock()
    wall = unix_time(core.store_time)

    def to_unix(moment: float) -> float:
        return round(wall - max(0.0, now - moment), 3)

    visit = last_visit(core, client_id)
    fields = {
        **_visit_fields(visit, to_unix),
        **_departure_fields(departure, to_unix),
        **_refusal_fields(refusal, to_unix),
        **_denial_fields("write", devices.denied_writes.of(client_id), to_unix),
        **_denial_fields("read", devices.denied_reads.of(client_id), to_unix),
    }
    fields["connections"] += state == "online"
    if refusal and state == "refused":
        fields["address"] = refusal.address
    if visit is None and session is not None:
        fields["user_name"] = session.user_name
    return DeviceInfo(client_id=client_id, state=state, is_denied=is_denied(core, client_id), **fields)


def _visit_fields(visit: Visit | None, to_unix: ToUnix) -> dict[str, Any]:
    """Of a connection to a lost node, only the user and the start may be known."""
    watched = visit if visit and visit.active_at != UNKNOWN_TIME else None
    return {
        "user_name": visit and visit.user_name,
        "address": (visit and visit.address) or None,
        "connected_at": visit and to_unix(visit.connected_at),
        "active_at": watched and to_unix(watched.active_at),
        "messages_received": watched and watched.received,
        "messages_sent": watched and watched.sent,
    }


def _departure_fields(departure: Departure | None, to_unix: ToUnix) -> dict[str, Any]:
    return {
        "connections": departure.connections if departure else 0,
        "left_at": departure and to_unix(departure.left_at),
        "ended_by": departure and departure.ended_by,
        "left_reason": departure and departure.reason,
    }


def _refusal_fields(refusal: Refusal | None, to_unix: ToUnix) -> dict[str, Any]:
    return {
        "refused_at": refusal and to_unix(refusal.time),
        "refused_reason": refusal and refusal.text,
        "refused_user_name": refusal and refusal.user_name,
        "refusals": refusal.times if refusal else 0,
    }


def _denial_fields(action: str, denial: Denial | None, to_unix: ToUnix) -> dict[str, Any]:
    if denial is None:
        return {}
    return {
        f"denied_{action}s": denial.total,
        f"denied_{action}_topic": denial.topic,
        f"denied_{action}_at": to_unix(denial.time),
    }
