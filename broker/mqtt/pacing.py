"""Applies `limits.maximum_message_rate` and `limits.maximum_byte_rate` to MQTT clients."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from broker.config import Limits
from broker.core.rate_limits import InputRate
from broker.mqtt.client import Client
from broker.mqtt.client_state import Phase
from broker.packet.packets import Disconnect, Packet, Publish, Subscribe, Unsubscribe
from broker.runtime.timing import monotonic, sleep

Dispatch = Callable[[Client, Packet], Awaitable[None] | None]


def paced(dispatch: Dispatch, limits: Limits) -> Dispatch:
    """Delay the packets of a client that is too fast. Its read loop waits, so TCP slows the sender."""

    async def dispatch_later(delay: float, client: Client, packet: Packet) -> None:
        client.optional.is_rate_limited = True
        try:
            await sleep(delay)
        finally:
            client.optional.is_rate_limited = False
            if client.is_closing:
                client.report_cut_off(packet)
        pending = None if client.is_closing else dispatch(client, packet)
        if pending is not None:
            await pending

    def dispatch_paced(client: Client, packet: Packet) -> Awaitable[None] | None:
        total_bytes = client.info.bytes_received  # the first use of `info` starts the count
        if client.phase is not Phase.CONNECTED or isinstance(packet, Disconnect):
            return dispatch(client, packet)
        optional = client.ensure_optional()
        if optional.input_rate is None:
            optional.input_rate = InputRate(limits)
        is_message = isinstance(packet, Publish | Subscribe | Unsubscribe)
        delay = optional.input_rate.delay(monotonic(), int(is_message), total_bytes)
        return dispatch_later(delay, client, packet) if delay else dispatch(client, packet)

    return dispatch_paced
