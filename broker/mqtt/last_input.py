"""Handles the input that a connection has sent before another connection takes over its ClientID.

The time allowed depends on what the input waits for:

    the broker, a hook or another node                        `capacity.hook_timeout` in all
    the rest of a packet, a full socket or a slow subscriber  half a second in all
    a rate limit                                              none

Half a second is counted in polls, so that a busy broker does not blame a client for its own delay.
"""

from __future__ import annotations

import asyncio

from broker.hook.cancellation import is_in_hook
from broker.mqtt.client import Client
from broker.mqtt.last_replies import POLL_SECONDS, TAKEOVER_SECONDS
from broker.packet.enums import PacketType
from broker.runtime.timing import sleep

MAX_POLLS = round(TAKEOVER_SECONDS / POLL_SECONDS)


def has_input(client: Client) -> bool:
    """Return True if the client has unhandled input that no rate limit is delaying."""
    if client.read_finished or client.optional.is_rate_limited:
        return False
    return bool(client.read_state or client.partial_bytes) or client.has_unread


async def stays_connected(client: Client, seconds: float) -> bool:
    """Return False if the client's input ends its connection within *seconds*. The client notices nothing."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    polls_left = MAX_POLLS
    while has_input(client) and polls_left and loop.time() < deadline:
        client.context.hasten_cleanup(client)
        polls_left -= _waits_for_peer(client, is_slowed=_is_slowed(client))
        await sleep(POLL_SECONDS)
    return not (client.is_closing or client.has_left)


async def handle_last_input(client: Client, seconds: float) -> None:
    """Wait up to *seconds* for the client's input to be handled.

    Meanwhile the client gets no PUBACK or PUBCOMP, because a publisher would answer with further messages.
    """
    optional = client.ensure_optional()
    is_slowed = _is_slowed(client)
    finished = asyncio.get_running_loop().create_future()
    if not client.output.withholds_acknowledgements:
        client.output.withhold_acknowledgements(finished)
    optional.takeover_count += 1
    try:
        await _wait_for_input(client, seconds, is_slowed=is_slowed)
    finally:
        optional.takeover_count -= 1
        finished.set_result(None)


async def _wait_for_input(client: Client, seconds: float, *, is_slowed: bool) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    polls_left = MAX_POLLS
    while has_input(client) and polls_left and loop.time() < deadline and not client.is_input_overdue:
        client.context.hasten_cleanup(client)
        waits_for_peer = _waits_for_peer(client, is_slowed=is_slowed)
        polls_left -= waits_for_peer
        idle = client.finish_input(deadline - loop.time())
        if idle is None:
            await sleep(POLL_SECONDS)
        else:
            must_poll = waits_for_peer or client.optional.input_rate is not None
            await asyncio.wait([idle], timeout=POLL_SECONDS if must_poll else TAKEOVER_SECONDS)


def _is_slowed(client: Client) -> bool:
    return client.output.withholds_acknowledgements and not client.optional.takeover_count


def _waits_for_peer(client: Client, *, is_slowed: bool) -> bool:
    """Return True if the input waits for this client or a subscriber, either of which may be dead."""
    if is_in_hook(client.task):
        return False
    return is_slowed or not client.handler_running or (client.blocked and client.output.should_pause_reading)


def cut_off_partial_message(client: Client) -> None:
    """Report an incomplete PUBLISH as dropped. The caller must close the connection."""
    if client.partial_bytes and client.pause is None:
        first_byte = client.ensure_reader().take_partial()[0]
        if first_byte >> 4 == PacketType.PUBLISH:
            client.context.dropped(client.client_id, None, "cut_off")
