"""The [limits] and [capacity] sections."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

from broker.config.schema import (
    BYTES,
    DAY,
    MIB,
    SECONDS,
    Between,
    Count,
    Interval,
    Positive,
    PositiveUInt16,
    Section,
    Size,
    Timeout,
    UInt16,
    UInt32,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits(Section):
    """What one client may ask of the broker; the announcements of CONNACK [MQTT5 3.2.2.3]."""

    receive_maximum: PositiveUInt16 = 1024
    """Unacknowledged QoS 1 and 2 PUBLISH from a 5.0 client; one more is DISCONNECT 0x93."""
    maximum_packet_size: Annotated[int, Between(64, 268435460), BYTES] = MIB
    """Bytes of one packet from a client; a larger one is DISCONNECT 0x95."""
    topic_alias_maximum: UInt16 = 64
    """Topic Aliases a client may set."""
    maximum_qos: Annotated[int, Between(0, 2)] = 2
    """Highest QoS that is accepted and granted."""
    retain_available: bool = True
    """Whether messages are retained; 3.x clients set RETAIN in vain then."""
    wildcard_subscription_available: bool = True
    """`+` and `#` in Topic Filters."""
    subscription_identifier_available: bool = True
    """Subscription Identifiers."""
    shared_subscription_available: bool = True
    """`$share/` filters."""
    session_expiry_interval: Annotated[UInt32, SECONDS] = 7 * DAY
    """The longest life of a session without connection; 4294967295: for ever."""
    session_expiry_interval_3x: Annotated[UInt32, SECONDS] = 7 * DAY
    """How long a session of 3.x with CleanSession 0 is kept, at most the above."""
    server_keep_alive: Annotated[UInt16, SECONDS] = 0
    """The longest Keep Alive; a longer one, and none, is replaced by it. 0: whatever the client asks."""
    server_keep_alive_3x: bool = False
    """Hold 3.x clients, which cannot be told, to it as well."""
    message_expiry_interval: Annotated[UInt32, SECONDS] = 0
    """The longest life of a message from a client; 0: no cap."""

    maximum_client_id_bytes: Annotated[int, Between(23, 65535), BYTES] = 65535
    """Length of a ClientID."""
    zero_length_client_id: bool = True
    """Assign a ClientID to clients that bring none."""
    maximum_topic_bytes: Annotated[PositiveUInt16, BYTES] = 65535
    """Length of a Topic Name or Topic Filter."""
    maximum_topic_levels: PositiveUInt16 = 128
    """Levels of a Topic Name or Topic Filter."""
    maximum_subscriptions: Positive = 10_000
    """Subscriptions of one session; the next is refused with 0x97."""
    maximum_user_properties: Annotated[int, Between(0, 10_000)] = 1000
    """User Properties in one packet."""
    maximum_filters: Annotated[int, Between(1, 10_000)] = 1000
    """Filters in one SUBSCRIBE or UNSUBSCRIBE."""
    maximum_takeovers: Count = 15
    """How often, within `takeover_period`, connections may take one ClientID over from each other; the next
    newcomer is refused with 0x9F and the connection that is there stays, see [overload.md](overload.md). 0:
    no limit."""
    takeover_period: Timeout = 60.0
    """The time that `maximum_takeovers` is meant for."""

    outbound_receive_maximum: PositiveUInt16 = 10_000
    """Unacknowledged QoS 1 and 2 PUBLISH to a client, if it does not ask for fewer."""
    outbound_topic_alias_maximum: UInt16 = 64
    """Topic Aliases the broker sets toward a client that allows them."""
    maximum_outbound_packets: Positive = 256
    """Packets that wait for a socket which takes no more; above it QoS 0 is dropped, QoS 1 and 2 stay in the
    session."""
    maximum_outbound_bytes: Size = 4 * MIB
    """The same in bytes."""
    maximum_queued_messages: Positive = 1000
    """QoS 1 and 2 messages that wait in a session."""
    maximum_queued_bytes: Size = 64 * MIB
    """The same in bytes."""
    queue_full: Literal["drop_newest", "drop_oldest", "disconnect"] = "drop_newest"
    """What a full queue of a session does; queued QoS 0 goes first. `disconnect` drops the newest and says
    0x97 to the client."""
    queue_qos_0: bool = False
    """Queue QoS 0 for sessions without a connection."""

    connect_timeout: Timeout = 10.0
    """From accept to a complete CONNECT."""
    authentication_timeout: Timeout = 30.0
    """From accept to the end of an enhanced authentication exchange."""
    partial_packet_timeout: Timeout = 30.0
    """For the rest of a packet that has begun."""
    send_timeout: Timeout = 30.0
    """How long a socket may take nothing while bytes wait for it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Capacity(Section):
    """What the whole process may hold, and its clocks."""

    maximum_connections: Positive = 100_000
    """Connected clients; the next is refused with 0x97."""
    maximum_connections_per_address: Count = 0
    """Connections from one host; 0: no limit."""
    maximum_connections_per_user: Count = 0
    """Clients with one User Name; 0: no limit."""
    maximum_connect_rate: Annotated[float, Between(0)] = 0.0
    """CONNECT packets a second; the next is refused with 0x9F. 0: no limit."""
    maximum_sessions: Positive = 1_000_000
    """Sessions, connected or not; the next is refused with 0x97."""
    maximum_retained_messages: Positive = 500_000
    """Retained messages; a PUBLISH that would be one more is refused with 0x97."""
    maximum_retained_bytes: Size = 256 * MIB
    """The same in bytes."""
    maximum_bytes: Size = 1024 * MIB
    """Bytes of all that is held for clients: connections, sessions and their subscriptions, queues,
    unfinished packets, what is in flight, retained messages, slow sockets, what waits for the program. As it
    fills, QoS 0 that waits goes first, then new sessions are refused, then messages; a connected client that
    keeps up is served, see [overload.md](overload.md)."""
    hook_timeout: Timeout = 10.0
    """For one call of a hook's coroutine."""
    fast_lane: bool = True
    """Serve runs of plain packets at once; the broker does the same without, slower."""
    stay_awake: Annotated[float, Between(0, 0.001), SECONDS] = 40e-6
    """How long the broker looks for more before it falls asleep, while answers come that soon: short
    exchanges of QoS 1 and 2 are 1.3 to 1.5 times as fast, for more CPU ([speed.md](speed.md)). It learns when
    that is so, takes next to nothing where it is not, and needs the `epoll` engine and a second core; 0: it
    never does."""
    grace_time: Interval = 5.0
    """How long a stop lets clients take what is queued."""
    sweep_interval: Annotated[float, Between(0, 60), SECONDS] = 0.25
    """Between two looks at all deadlines; 0: only when the program calls `sweep()`."""
    sys_interval: Interval = 10.0
    """Between two issues of `$SYS`; 0: only to a new subscriber."""
