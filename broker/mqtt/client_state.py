"""The states and records that a `Client` is made of.

Most connections are idle and use no optional feature. To keep them small, clients with equal CONNECT options
share one `ConnectOptions`, and all clients share one empty `OptionalClientState` until they need their own.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from broker.core.rate_limits import InputRate
from broker.errors import MqttError
from broker.mqtt.put_off_close import PutOffClose
from broker.packet.message import Message
from broker.session.alias import InboundAliases, OutboundAliases

MAX_INTERNED_OPTIONS: Final = 4096
MIN_CONNACK_BYTES: Final = 5

# What the publish hooks made of a message: the message to route, a refusal, or a hook that is still running.
HookResult = Message | MqttError | Awaitable[Message]


class Phase(IntEnum):
    """The protocol state of a connection. It only moves forward."""

    NEW = 0  # no complete CONNECT yet
    AUTHENTICATING = 1  # enhanced authentication [MQTT5 4.12]
    CONNECTED = 2  # a successful CONNACK was sent
    CLOSED = 3  # nothing more is read or sent


class ReadState(IntEnum):
    """The state of a client's read loop. Transports rely on IDLE being the only false value."""

    IDLE = 0  # all input has been handled
    READING = 1  # input is being handled, and new input waits for that
    NOTIFIED = 2  # the same, and the transport has reported more input or the end of the stream
    FINISHED = 3  # the read loop will not run again


class Pause:
    """What a client's input waits for, and the place in *data* at which it then continues.

    Without anything to wait for, *data* is new input that must be handled in a task.
    """

    __slots__ = ("data", "deadline", "offset", "step_end", "wait")

    def __init__(
        self,
        wait: Awaitable[None] | None,
        data: bytes = b"",
        offset: int = 0,
        step_end: int = 0,
        deadline: float = 0.0,
    ) -> None:
        self.wait = wait
        self.data = data
        self.offset = offset
        self.step_end = step_end
        self.deadline = deadline


class OptionalClientState:
    """State that few connections need. Call `Client.ensure_optional` before setting a field."""

    __slots__ = (
        "auth_exchange", "connect_hooks_task", "detach_task", "dropped", "inbound_aliases",
        "inbound_qos2_ids", "input_finished", "input_rate", "is_rate_limited", "outbound_aliases",
        "partial_reserved_bytes", "partial_since", "prechecked", "put_off_close", "takeover_count",
        "write_task",
    )  # fmt: skip

    def __init__(self) -> None:
        self.write_task: asyncio.Task[None] | None = None  # runs `OutputQueue.write_loop`
        self.connect_hooks_task: asyncio.Task[None] | None = None  # notifies hooks of the new connection
        self.detach_task: asyncio.Task[None] | None = None  # detaches the session after the connection ends
        self.auth_exchange: object = None  # owned by the AUTH handler
        self.partial_since: float | None = None  # when the timeout of an incomplete packet started
        self.partial_reserved_bytes = 0  # that packet's share of the memory budget
        self.input_finished: asyncio.Future[None] | None = None  # see `Client.finish_input`
        self.takeover_count = 0  # the takeovers that are waiting for this connection's input
        self.put_off_close: PutOffClose | None = None
        self.input_rate: InputRate | None = None
        self.is_rate_limited = False  # a packet is waiting for `input_rate`
        self.inbound_aliases: InboundAliases | None = None
        self.outbound_aliases: OutboundAliases | None = None
        self.dropped: Counter[str] | None = None  # dropped messages, by reason
        # Results for the next PUBLISH packets, whose hooks the fast lane has already run.
        self.prechecked: deque[tuple[Message, HookResult]] | None = None
        # Packet Identifiers that count against this connection's Receive Maximum, from PUBLISH to PUBCOMP.
        self.inbound_qos2_ids: set[int] | None = None


EMPTY_CLIENT_STATE: Final = OptionalClientState()  # shared, so it must never be modified


@dataclass(slots=True)
class ConnectOptions:
    """The options of a CONNECT packet. Instances are shared between clients and must not be modified."""

    clean_start: bool
    keep_alive: int  # seconds; the requested value before CONNACK, the effective one after it
    session_expiry_interval: int  # seconds
    maximum_packet_size: int | None  # bytes
    request_problem_information: bool
    is_bridge: bool
    has_default_window: bool  # see window.py


_interned_options: dict[tuple[object, ...], ConnectOptions] = {}


def intern_connect_options(
    clean_start: bool = True,
    keep_alive: int = 0,
    expiry_interval: int = 0,
    maximum_packet_size: int | None = None,
    problem_information: bool = True,
    bridge: bool = False,
    has_default_window: bool = False,
) -> ConnectOptions:
    """Return the shared `ConnectOptions` with these values."""
    values = (
        clean_start, keep_alive, expiry_interval, maximum_packet_size, problem_information, bridge,
        has_default_window,
    )  # fmt: skip
    options = _interned_options.get(values)
    if options is None:
        options = ConnectOptions(*values)
        if len(_interned_options) < MAX_INTERNED_OPTIONS:
            _interned_options[values] = options
    return options


# The client's Maximum Packet Size is unknown until CONNECT is decoded, so only the smallest CONNACK is safe.
OPTIONS_BEFORE_CONNECT: Final = intern_connect_options(maximum_packet_size=MIN_CONNACK_BYTES)
