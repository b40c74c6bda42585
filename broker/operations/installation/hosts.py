"""Finds the names and addresses under which other machines can reach this one, without asking the network."""

from __future__ import annotations

import contextlib
import re
import socket
import struct
import sys
from collections.abc import Iterator
from ipaddress import IPv6Address, ip_address

from broker.errors import ConfigError
from broker.runtime.diagnostics import quote

LOOPBACK = ("localhost", "127.0.0.1", "::1")
HOST_NAME = re.compile(r"(\*\.)?[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")
MAX_NAME_CHARACTERS = 253
SIOCGIFADDR = 0x8915
IPV6_TEMPORARY_FLAG = 0x01
VIRTUAL_INTERFACES = ("docker", "br-", "veth", "virbr")


def normalize_host(text: str) -> str:
    """Return a host name or an IP address as a certificate holds it. Raise ConfigError."""
    with contextlib.suppress(ValueError):
        return str(ip_address(text.strip("[]")))
    with contextlib.suppress(UnicodeError):
        name = text.removesuffix(".").encode("idna").decode().lower()
        if HOST_NAME.fullmatch(name) and len(name) <= MAX_NAME_CHARACTERS:
            return name
    raise ConfigError(f"expected a host name or an IP address without a scheme or a port, got {quote(text)}")


def own_hosts() -> list[str]:
    """Return this machine's addresses and names. The first is the most likely to work from another one."""
    host_name = socket.gethostname()
    candidates = [*_own_addresses(host_name), host_name, f"{host_name.partition('.')[0]}.local", *LOOPBACK]
    hosts = []
    for each in candidates:
        with contextlib.suppress(ConfigError):
            hosts.append(normalize_host(each))
    return list(dict.fromkeys(hosts))


def _own_addresses(host_name: str) -> list[str]:
    found: list[str] = []
    with contextlib.suppress(OSError, UnicodeError):
        if sys.platform == "linux":  # its own name often stands for 127.0.1.1
            found += _linux_addresses()
        else:
            found += (str(info[4][0]) for info in socket.getaddrinfo(host_name, None))
    addresses = sorted(map(ip_address, found), key=lambda each: each.version)
    return [str(each) for each in addresses if not (each.is_loopback or each.is_link_local)]


def _linux_addresses() -> Iterator[str]:
    import fcntl

    names = [name for _, name in socket.if_nameindex()]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for name in sorted(names, key=lambda each: each.startswith(VIRTUAL_INTERFACES)):
            with contextlib.suppress(OSError):  # the interface has no IPv4 address
                yield socket.inet_ntoa(
                    fcntl.ioctl(sock, SIOCGIFADDR, struct.pack("256s", name.encode()))[20:24]
                )
    with open("/proc/net/if_inet6", encoding="ascii") as table:
        for address, _, _, _, flags, _ in map(str.split, table):
            if not int(flags, 16) & IPV6_TEMPORARY_FLAG:
                yield str(IPv6Address(int(address, 16)))
