"""Bans: the addresses, networks, users and ClientIDs that may not connect."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from math import inf
from typing import Final, Literal, get_args

from broker.errors import ConfigError
from broker.runtime.diagnostics import quote
from broker.transport.base import host_of

BanKind = Literal["address", "user_name", "client_id"]
KINDS: Final[tuple[BanKind, ...]] = get_args(BanKind)
NOUNS: Final = {"address": "address", "user_name": "user", "client_id": "client ID"}
MAX_BANS: Final = 100_000
MAX_TEXT_CHARACTERS: Final = 1000  # of a name or a reason
WITH_PORT: Final = re.compile(r"^(\[.*\]|[^:/]+):\d+$")  # the form of `ClientInfo.address`
IPV4_MAPPED_BITS: Final = 96


@dataclass(frozen=True, slots=True, kw_only=True)
class Ban:
    """A ban at the time it was listed.

    Attributes:
        kind: `address`, `user_name` or `client_id`.
        value: The IP address or network, the User Name or the ClientID.
        reason: The operator's note.
        expires_in: The seconds until it ends, or None if it never does.
    """

    kind: BanKind
    value: str
    reason: str
    expires_in: int | None


def ban_key(kind: BanKind, value: str) -> str:
    """Return the one spelling of a ban's subject, as `KIND/VALUE`. Raise ConfigError."""
    if not 0 < len(value) <= MAX_TEXT_CHARACTERS or any("\ud800" <= each <= "\udfff" for each in value):
        raise ConfigError(f"the {NOUNS[kind]} must be text of 1 to {MAX_TEXT_CHARACTERS} characters")
    if kind == "address":
        network = _parse_network(value)
        value = str(network.network_address if network.num_addresses == 1 else network)
    return f"{kind}/{value}"


def _parse_network(text: str) -> IPv4Network | IPv6Network:
    host = WITH_PORT.sub(r"\1", text.strip())
    try:
        network = ip_network(host.strip("[]").partition("%")[0], strict=False)
    except ValueError:
        raise ConfigError(
            f'expected an IP address or a network like "10.1.0.0/16", got {quote(text)}'
        ) from None
    if isinstance(network, IPv6Network) and (mapped := network.network_address.ipv4_mapped):
        return IPv4Network((mapped, network.prefixlen - IPV4_MAPPED_BITS))
    return network


def overlaps(network: str, address: str) -> bool:
    """Return True if two addresses or networks have an address in common."""
    try:
        return _parse_network(network).overlaps(_parse_network(address))
    except ConfigError:  # a Unix socket, or a connection in memory
        return False


def encode_ban(reason: str, expires_at: float) -> bytes:
    """Return the stored form of a ban that ends at this store time."""
    return json.dumps({"reason": reason, "expires_at": None if expires_at == inf else expires_at}).encode()


class BanTable:
    """The bans in force. A check costs one lookup for each prefix length that is in use."""

    def __init__(self, now: Callable[[], float]) -> None:
        """*now* returns the store time."""
        self._now = now
        self.entries: dict[str, tuple[str, float]] = {}  # the reason and the end, by `ban_key`
        self._networks: dict[tuple[int, int, int], str] = {}  # keys, by address bits, host bits and prefix
        self._sizes: Counter[tuple[int, int]] = Counter()  # networks, by address bits and host bits
        self.next_expiry = inf
        self.additions = 0

    def apply(self, key: str, stored: bytes) -> None:
        """Add or replace a ban from its stored form, or remove it if that is empty."""
        kind, _, value = key.partition("/")
        if kind == "address" and bool(stored) != (key in self.entries):
            self._index_network(key, ip_network(value), 1 if stored else -1)
        if stored:
            self.additions += 1
            fields = json.loads(stored)
            expires_at = inf if fields["expires_at"] is None else fields["expires_at"]
            self.entries[key] = (fields["reason"], expires_at)
            self.next_expiry = min(self.next_expiry, expires_at)
        else:
            self.entries.pop(key, None)

    def _index_network(self, key: str, network: IPv4Network | IPv6Network, step: int) -> None:
        host_bits = network.max_prefixlen - network.prefixlen
        size = (network.max_prefixlen, host_bits)
        position = (*size, int(network.network_address) >> host_bits)
        if step > 0:
            self._networks[position] = key
        else:
            del self._networks[position]
        self._sizes[size] += step
        if not self._sizes[size]:
            del self._sizes[size]

    def describe(self, key: str) -> Ban | None:
        """Return a ban, or None if it has ended."""
        reason, expires_at = self.entries.get(key, ("", -inf))
        seconds = expires_at - self._now()
        if seconds <= 0:
            return None
        kind = next(each for each in KINDS if key.startswith(each))
        expires_in = None if seconds == inf else round(seconds)
        return Ban(kind=kind, value=key.partition("/")[2], reason=reason, expires_in=expires_in)

    def of_user(self, user_name: str | None) -> Ban | None:
        key = f"user_name/{user_name}"
        return self.describe(key) if user_name and key in self.entries else None

    def find(self, address: str, user_name: str | None, client_id: str) -> Ban | None:
        """Return a ban that applies to a client. *address* is that of its Peer."""
        for key in self._keys_of(address, user_name, client_id):
            if key in self.entries and (ban := self.describe(key)):
                return ban
        return None

    def _keys_of(self, address: str, user_name: str | None, client_id: str) -> Iterator[str]:
        yield f"client_id/{client_id}"
        if user_name:
            yield f"user_name/{user_name}"
        if not self._sizes:
            return
        try:
            host = ip_address(host_of(address))
        except ValueError:  # a Unix socket, or a connection in memory
            return
        host = getattr(host, "ipv4_mapped", None) or host
        for bits, host_bits in self._sizes:
            if bits == host.max_prefixlen:
                yield self._networks.get((bits, host_bits, int(host) >> host_bits), "")
