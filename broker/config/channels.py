"""The [channels] section."""

from dataclasses import dataclass
from typing import Annotated, Literal

from broker.config.schema import BYTES, MIB, Between, Like, Positive, Section


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Channels(Section):
    """Private JSON channels between WebSocket clients. See [channels.md](../messaging/channels.md)."""

    enabled: bool = False
    """Serve channels on every `ws://` and `wss://` listener. The flag `--channels` sets this."""
    path: Annotated[str, Like(r"/[A-Za-z0-9._~/-]*", 'a path like "/channels"')] = "/channels"
    """The path that clients connect to."""
    failures: Literal["auto", "typed", "error"] = "auto"
    """The [form of failure replies](web-protocols.md#failures), unless the client's URL has `?failures=`."""
    maximum_message_size: Annotated[int, Between(128, 256 * MIB), BYTES] = MIB
    """Largest request. A larger one closes the connection with 1009."""
    maximum_channels: Positive = 1000
    """Open channels of one connection."""
    presence: bool = False
    """Publish a retained message under `$SYS/channels/` for each registered connection."""
    bridge: bool = False
    """Let MQTT 5 clients use channels by publishing to `$channels/`."""
