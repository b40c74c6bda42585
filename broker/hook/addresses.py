"""The value of `client.address`, which has a port, and which people compare with IP addresses."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from typing import SupportsIndex

from broker.transport.base import host_of, parse_ip


def ip_address_in(address: str) -> str:
    """Return the usual spelling of the IP address in a Peer's address, or "" if it has none."""
    try:
        return str(parse_ip(host_of(address)))
    except ValueError:
        return ""


class PeerAddress(str):
    """Reads as `10.0.0.7:50312`, and also equals `10.0.0.7`, so that a list of IP addresses contains it.

    It hashes as its host, which makes that true for sets and dicts too. Two of them are equal only if their
    ports are.
    """

    __slots__ = ("_host",)

    _host: str  # found on first use, because most hooks never compare the address

    def _find_host(self) -> str:
        if not hasattr(self, "_host"):
            self._host = ip_address_in(self) or str(self)
        return self._host

    def __eq__(self, other: object) -> bool:
        is_same_text = str.__eq__(self, other)
        if is_same_text is True or type(other) is PeerAddress:
            return is_same_text
        if isinstance(other, str | IPv4Address | IPv6Address):
            return self._find_host() == str(other)
        return NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(self._find_host())

    def __getitem__(self, key: SupportsIndex | slice) -> str:
        """A socket's address has its host at index 0, so the first character equals the host too."""
        text = str.__getitem__(self, key)
        if key != 0 or not (host := ip_address_in(self)):
            return text
        first = PeerAddress(text)
        first._host = host
        return first
