"""Hooks in each calling style, and the traffic that triggers their events."""

import asyncio

from broker.packet.packets import Unsuback, Unsubscribe
from tests.support.peer import Peer

STYLES = ["function", "coroutine", "suspends"]


def in_style(style, function):
    async def coroutine(*args):
        if style == "suspends":
            await asyncio.sleep(0)
        return function(*args)

    return function if style == "function" else coroutine


async def trigger(broker, event):
    """Send the request that *event* decides, and return the Reason Code of the answer."""
    peer = Peer(broker)
    connack = await peer.connect(properties={"authentication_method": "M"} if event == "on_auth" else {})
    if event in ("on_connect", "on_auth"):
        return connack.reason_code
    if event == "on_subscribe":
        return (await peer.subscribe("t")).reason_codes[0]
    if event == "on_unsubscribe":
        peer.send(Unsubscribe(1, ["t"]))
        return (await peer.expect(Unsuback)).reason_codes[0]
    return await peer.publish("t", b"original", qos=1)
