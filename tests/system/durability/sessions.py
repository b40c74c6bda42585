"""Sessions that outlast a restart."""

from __future__ import annotations

from typing import Any

from broker.packet.packets import (
    Publish,
)
from tests.support.broker_scenes import V5
from tests.support.durable import Machine
from tests.support.peer import Peer, settle

LASTING: dict[str, Any] = {"session_expiry_interval": 1000}


async def resume(machine: Machine, client_id: str = "c", *, present: bool = True, **fields: Any) -> Peer:
    """A client with Clean Start 0, which finds its session or does not."""
    fields.setdefault("properties", LASTING)
    peer = machine.peer(fields.pop("version", V5))
    connack = await peer.connect(client_id, clean_start=False, **fields)
    assert connack.session_present is present
    return peer


async def lasting(machine: Machine, client_id: str = "c", *filters: str, qos: int = 2, **fields: Any) -> Peer:
    """A client with a session that lasts, and subscriptions."""
    fields.setdefault("properties", LASTING)
    peer = machine.peer()
    await peer.connect(client_id, **fields)
    if filters:
        await peer.subscribe(*filters, qos=qos)
    return peer


async def away(machine: Machine, client_id: str = "c", *filters: str, qos: int = 2, **fields: Any) -> None:
    """The same, and it has gone away."""
    peer = await lasting(machine, client_id, *filters, qos=qos, **fields)
    peer.drop()
    await settle(machine.broker, client_id)


async def got(peer: Peer, *payloads: bytes, **fields: Any) -> list[Publish]:
    """Exactly these messages."""
    found = [await peer.expect(Publish) for _ in payloads]
    assert [packet.payload for packet in found] == [*payloads]
    for packet in found:
        assert {name: getattr(packet, name) for name in fields} == fields
    await peer.expect_nothing()
    return found
