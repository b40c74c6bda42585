"""The interfaces between transports and protocols, and the helpers that the transports share."""

from __future__ import annotations

import socket
import ssl
from array import array
from collections.abc import Callable, MutableMapping
from dataclasses import dataclass, field
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any, Final, Literal, NamedTuple, Protocol

from broker.runtime.bounded import BoundedCache
from broker.transport.iteration import LoopIteration

READ_BYTES: Final = 64 * 1024  # the size of one read, and the limit on a connection's unread input
MAX_CACHED_PEERS = 128  # for each listener
MALLOC_PROBE_BYTES = 4 * 1024 * 1024
Octets = bytes | memoryview  # output; a view keeps its whole underlying buffer alive


@cache
def raise_malloc_threshold() -> None:
    """Make the C library keep up to 8 MiB of freed memory for later large packets.

    glibc adapts to the largest block that has been freed. Until that is large, it returns free memory above
    128 KiB to the system, and every buffer of a large packet causes page faults.
    """
    bytes(MALLOC_PROBE_BYTES)


def host_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def host_of(address: str) -> str:
    """Return the IP address in a Peer's address, or "" if it has none."""
    return "" if address.startswith("unix:") else address.rpartition(":")[0].strip("[]")


def parse_ip(host: str | bytes) -> IPv4Address | IPv6Address:
    """Return an IPv4 address also for its form in IPv6. Raise ValueError."""
    address = ip_address(ip_address(host).packed)  # drops an IPv6 zone, which can be any text
    return getattr(address, "ipv4_mapped", None) or address


def unpack_address(number: int) -> str:
    """Return the text of an address that PeerCache has packed into a number."""
    return host_port(socket.inet_ntoa((number >> 16).to_bytes(4, "big")), number & 0xFFFF)


def is_loopback(host: str) -> bool:
    return host == "::1" or host.startswith(("127.", "::ffff:127."))


class FramingError(ConnectionError):
    """The peer sent invalid TLS records or WebSocket frames."""


@dataclass(frozen=True, slots=True)
class PreSharedKey:
    """The key that a peer has proved to know in its TLS handshake."""

    identity: str
    key: bytes = field(repr=False)


class Peer(NamedTuple):
    """The other end of a connection.

    *address* is `host:port` (IPv6 in brackets), `unix:/path` or `memory`; *transport* is `tcp`,
    `tls`, `ws`, `wss`, `unix`, `memory` or `stream`; *local* marks a peer on this machine (loopback, Unix
    socket, memory); *certificate* is `SSLSocket.getpeercert()` of a verified client certificate.
    *remote_reason* explains why a peer with a loopback address is not *local*.
    """

    address: str
    transport: str
    local: bool = False
    listener: str = ""
    certificate: dict[str, Any] | None = None
    remote_reason: str = ""
    asgi_scope: MutableMapping[str, Any] | None = None
    psk: PreSharedKey | None = None
    server_name: str = ""  # the host that it has asked for


class PeerCache:
    """Builds Peer objects on demand. They are needed a few times during login, and rarely afterwards."""

    __slots__ = ("_make_peer", "_packed", "_recent")

    def __init__(self, make_peer: Callable[[str], Peer]) -> None:
        self._make_peer = make_peer
        self._recent: BoundedCache[int | str, Peer] = BoundedCache(MAX_CACHED_PEERS)
        self._packed = array("Q")  # IPv4 address and port by descriptor; much smaller than their text

    def add(self, descriptor: int, name: tuple[Any, ...]) -> str | None:
        """Pack an IPv4 socket *name* and return None. For IPv6, return the address for the caller to keep."""
        host = name[0]
        text = host_port(host, name[1])
        if ":" in host:
            return text
        while descriptor >= len(self._packed):
            self._packed.append(0)
        number = int.from_bytes(socket.inet_aton(host), "big") << 16 | name[1]
        self._packed[descriptor] = number
        self._cache(number, text)
        return None

    def packed_address(self, descriptor: int) -> int:
        return self._packed[descriptor]

    def get(self, address: int | str) -> Peer:
        """Return the Peer of a packed or textual address."""
        peer = self._recent.get(address)
        if peer is None:
            peer = self._cache(address, address if isinstance(address, str) else unpack_address(address))
        return peer

    def _cache(self, address: int | str, text: str) -> Peer:
        return self._recent.store(address, self._make_peer(text))


class Reader(Protocol):
    """Receives a connection's input by callback. A task waiting in `read` would cost far more memory."""

    @property
    def read_state(self) -> int:
        """Nonzero while the reader may still be processing input that it has taken."""

    def take(self, data: bytes) -> bytes:
        """Handle new input, and return the part to leave for `read`. No unread input precedes *data*.

        It may call any method of the connection, and must not raise.
        """

    def on_readable(self) -> None:
        """Start reading: there is unread input, or the stream has ended. May be repeated; must not raise."""


class Connection(Protocol):
    """A two-way byte stream, independent of MQTT. Only one coroutine may call `read`."""

    @property
    def cost(self) -> int:
        """The approximate memory of the idle connection and its Client, in bytes."""

    @property
    def peer(self) -> Peer:
        """The other end. It may be rebuilt for each access."""

    async def read(self) -> bytes:
        """Return up to READ_BYTES, or nothing at the end of the stream or after `close`.

        Raise ConnectionError if the network failed, or its subclass FramingError.
        """

    def attach(self, reader: Reader | None) -> None:
        """Offer new input to *reader* as soon as it arrives. None detaches the reader.

        To keep the order, new input bypasses the reader while anything is unread. The reader must therefore
        check `has_unread` after attaching, and whenever it stops calling `read`.
        """

    def has_unread(self) -> bool:
        """Return True if `read` may return at once, with data or at the end of the stream."""

    def is_at_end(self) -> bool:
        """Return True if the stream is known to have ended, and no input is left."""

    def write(self, data: Octets) -> None:
        """Send or buffer *data*, with one system call if nothing is pending. Never wait or raise.

        After `close` or an error, the data is dropped. `read` reports the error.
        """

    def pending(self) -> int:
        """Return the number of written bytes that the kernel has not accepted yet."""

    async def drain(self) -> None:
        """Wait until nothing is pending or the connection is lost. Raise only CancelledError."""

    def close(self) -> None:
        """Send the pending output, then end the stream. Discard further input. Repeated calls do nothing.

        The connection ends within its linger time, even if the peer neither reads nor closes.
        """

    def abort(self) -> None:
        """Drop all buffered data and close at once."""

    async def wait_closed(self) -> None:
        """Wait until the connection has ended. Raise only CancelledError."""


class RawConnection(Connection, Protocol):
    """A Connection that another one can be built on."""

    def wake(self) -> None:
        """Make a waiting `read` return, even with no data, because the layer above has input of its own."""

    def divert(self, sink: Callable[[bytes], None]) -> None:
        """Pass all further input to *sink*, for a closing handshake of the layer above.

        This ends the stream for `read` and starts the linger time. *sink* must not raise.
        """


class LayeredConnection:
    """The base of a Connection that owns a raw one and acts as its Reader, such as TLS or WebSocket."""

    __slots__ = ("_raw", "_reader", "peer")

    overhead_bytes = 0  # approximate memory of this layer while it is idle
    read_state = True  # the layer may still hold input that it has taken

    def __init__(self, raw: RawConnection) -> None:
        self.peer = raw.peer
        self._raw = raw
        self._reader: Reader | None = None

    @property
    def cost(self) -> int:
        return self._raw.cost + self.overhead_bytes

    def attach(self, reader: Reader | None) -> None:
        self._reader = reader
        self._raw.attach(None if reader is None else self)

    def take(self, data: bytes) -> bytes:
        """Leave *data* for `read`. A subclass may decode it and pass it to its own reader instead."""
        return data

    def on_readable(self) -> None:
        if self._reader is not None:
            self._reader.on_readable()

    def wake(self) -> None:
        self._raw.wake()

    def pending(self) -> int:
        """Return the unsent bytes, including this layer's framing."""
        return self._raw.pending()

    async def drain(self) -> None:
        await self._raw.drain()

    async def wait_closed(self) -> None:
        await self._raw.wait_closed()


Accept = Callable[[Connection], None]


class Listener(Protocol):
    """Accepts connections and passes each to an `Accept` callback."""

    url: str  # has the bound port after `start`
    encrypted: bool
    local: bool  # reachable from this machine only

    async def start(self) -> None:
        """Bind and start accepting. Raise OSError."""

    async def stop(self) -> None:
        """Stop accepting. Connections that were handed over stay open."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportOptions:
    """The settings of a listener."""

    engine: Literal["auto", "epoll", "asyncio"] = "auto"  # auto prefers epoll
    loop_iteration: LoopIteration = field(default_factory=LoopIteration)
    # A function is called for each connection, so that a reload can replace the context.
    ssl_context: ssl.SSLContext | Callable[[], ssl.SSLContext] | None = None
    # Called with the peer's address when a handshake fails.
    on_refusal: Callable[[str, OSError], None] = lambda address, error: None
    long_read_room: int = 8 << 20  # bytes; see EpollEngine
    backlog: int = 1024
    socket_mode: int | None = None  # of a Unix socket's file; None leaves it to the umask
    paced_accept: bool = False  # see Acceptor
    handshake_timeout: float = 30.0  # seconds for TLS, and again for the HTTP upgrade
    maximum_handshakes: int = 10_000  # TLS and HTTP upgrades in progress, per listener
    linger: float = 1.0  # seconds from close() to the end, whatever the peer does
    websocket_origins: tuple[str, ...] = ()  # allowed Origin values; empty or "*": all
    websocket_require_subprotocol: bool = True  # else a client that offers none is accepted
    websocket_maximum_message_size: int = (16 << 20) + 1024  # bytes of one message, over all its frames
    maximum_header_size: int = 16384  # bytes of an HTTP request head
