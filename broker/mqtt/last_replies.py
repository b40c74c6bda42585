"""Sends the replies that wait for a commit or a hook before the broker closes their connection.

A client that misses an acknowledgement sends the message again, although the message has been delivered.
"""

from __future__ import annotations

import asyncio

from broker.mqtt.client import Client
from broker.mqtt.client_state import ReadState
from broker.runtime.timing import sleep

# First bytes of packets.
PUBLISH_ACKS = (0x40, 0x50, 0x70)  # PUBACK, PUBREC and PUBCOMP
ALL_ACKS = (*PUBLISH_ACKS, 0x90, 0xB0)  # also SUBACK and UNSUBACK
POLL_SECONDS = 0.01
TAKEOVER_SECONDS = 0.5  # a stalled disk must not keep the new connection out


def is_reply_waiting(client: Client, first_bytes: tuple[int, ...]) -> bool:
    """Return True if the client's CONNACK, or a packet with one of *first_bytes*, cannot be sent yet."""
    output = client.output
    gate = output.gate
    return output.corked or (gate is not None and any(each.data[0] in first_bytes for each in gate.entries))


async def reply_before_takeover(client: Client) -> None:
    """Wait briefly for the replies to the input that has been handled.

    An idle client's new input stays in the transport meanwhile, because that input would need replies too.
    """
    if not is_reply_waiting(client, ALL_ACKS):
        return
    loop = asyncio.get_running_loop()
    deadline = loop.time() + TAKEOVER_SECONDS
    was_idle = client.read_state is ReadState.IDLE
    if was_idle:
        client.read_state = ReadState.READING
    try:
        while is_reply_waiting(client, ALL_ACKS) and not client.is_closing and loop.time() < deadline:
            await sleep(POLL_SECONDS)
    finally:
        if was_idle:
            client.read_state = ReadState.IDLE
            client.on_readable()  # reads on if the takeover is refused, and otherwise cleans up
