"""Tell a program on this machine from a reverse proxy that adds no header.

By default, neither nginx nor HAProxy marks the requests that it forwards. On Linux, the kernel names the
user that owns the other end of a loopback connection, and /proc shows which programs that user runs.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import NamedTuple
from urllib.parse import urlsplit

from broker.transport.base import Peer, host_of
from broker.transport.http11 import Request

PROXY_PROGRAMS = ("nginx", "openresty", "haproxy", "apache2", "httpd", "caddy", "traefik", "envoy", "stunnel")

# sock_diag(7): one request for the socket with these ports and addresses, and the end of the answer
NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
DIAG_HEADER = struct.Struct("=IHH8xBB2xI")
DIAG_ADDRESSES = struct.Struct(">HH16s16s4x8s")
DIAG_ANSWER = struct.Struct("=4xH11xB62xII")  # type, state, user and inode
TCP_LISTEN = 10


class Caller(NamedTuple):
    """What is known about the sender of a loopback request."""

    proxy_sign: str = ""  # why it seems to be a proxy, if it does
    is_stranger: bool = False  # a user other than the broker's own and root, who is not running `ctl`


async def inspect_caller(peer: Peer, request: Request, proxy_networks: Sequence[str]) -> Caller:
    """Return the evidence about a request from a local peer."""
    if request.version < (1, 1):
        return Caller("it uses HTTP/1.0, as nginx does by default")
    caller = await asyncio.to_thread(_inspect_owner, peer) if sys.platform == "linux" else None
    if caller is None and _is_in(peer, proxy_networks):
        return Caller("its address is in proxy.networks")
    return caller or Caller()


def _is_in(peer: Peer, networks: Sequence[str]) -> bool:
    host = ip_address(host_of(peer.address) or "127.0.0.1")
    host = getattr(host, "ipv4_mapped", None) or host
    return any(host in ip_network(each) for each in networks if each != "unix")


def _inspect_owner(peer: Peer) -> Caller | None:
    """Return None if the kernel cannot tell."""
    try:
        owner = _find_socket(peer)
    except (OSError, ValueError):
        return None
    if owner is None:
        return Caller("its socket is closed or in another network namespace")
    user_id, inode = owner
    is_trusted_user = user_id in (0, os.geteuid())
    runs_ctl = False
    for pid, name, process_user_id in _processes():
        if name.startswith(PROXY_PROGRAMS):
            # Without the right to see a process's sockets, all those of its user count as the proxy's.
            holds_socket = _holds_socket(pid, inode)
            if holds_socket or (
                holds_socket is None and process_user_id == user_id and _is_worker(pid, name)
            ):
                return Caller(f"it comes from {name}")
        elif process_user_id == user_id and not is_trusted_user:
            runs_ctl = runs_ctl or (_is_ctl(pid) and _holds_socket(pid, inode) is not False)
    return Caller(is_stranger=not (is_trusted_user or runs_ctl))


def _find_socket(peer: Peer) -> tuple[int, int] | None:
    """Return the user ID and the inode of the peer's socket, or None if there is none. Raise OSError."""
    listener = urlsplit(peer.listener)
    source = ip_address(host_of(peer.address))
    source = getattr(source, "ipv4_mapped", None) or source
    family = socket.AF_INET if source.version == 4 else socket.AF_INET6
    destinations = [source, ip_address("127.0.0.1" if source.version == 4 else "::1")]
    with suppress(ValueError):
        destinations.append(ip_address(listener.hostname or ""))
    header = DIAG_HEADER.pack(
        DIAG_HEADER.size + DIAG_ADDRESSES.size, SOCK_DIAG_BY_FAMILY, 1, family, socket.IPPROTO_TCP, 0xFFFFFFFF
    )
    ports = (int(peer.address.rpartition(":")[2]), listener.port or 0)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(1)

        def ask(*addresses: int | bytes) -> tuple[int, int] | None:
            kernel.send(header + DIAG_ADDRESSES.pack(*addresses, b"\xff" * 8))
            answer = kernel.recv(8192).ljust(DIAG_ANSWER.size, b"\0")
            kind, state, user_id, inode = DIAG_ANSWER.unpack_from(answer)
            # A socket that its process has closed has no inode, and seems to belong to root.
            return (user_id, inode if state != TCP_LISTEN else 0) if kind == SOCK_DIAG_BY_FAMILY else None

        for destination in destinations:
            if (owner := ask(*ports, source.packed, destination.packed)) and owner[1]:
                return owner
        if not any(ask(*reversed(ports), each.packed, source.packed) for each in destinations):
            raise OSError("the kernel does not report the broker's own socket either")
    return None


def _processes() -> Iterator[tuple[str, str, int]]:
    """Yield the ID, the name and the user ID of each visible process."""
    with suppress(OSError):
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError, IndexError):
                status = _read(pid, "status")
                name = status.partition("\n")[0].removeprefix("Name:").strip()
                yield pid, name, int(status.partition("\nUid:")[2].split()[1])


def _holds_socket(pid: str, inode: int) -> bool | None:
    """Return None if the process's descriptors are hidden from the broker."""
    try:
        descriptors = os.listdir(f"/proc/{pid}/fd")
        for descriptor in descriptors:
            with suppress(FileNotFoundError):
                if os.readlink(f"/proc/{pid}/fd/{descriptor}") == f"socket:[{inode}]":
                    return True
    except OSError as error:
        return None if isinstance(error, PermissionError) else False
    return False


def _is_worker(pid: str, name: str) -> bool:
    """Return False for a proxy's parent process, which often runs as root and forwards nothing."""
    with suppress(OSError):
        return not any(
            _read(child, "comm").strip() == name for child in _read(pid, f"task/{pid}/children").split()
        )
    return True


def _is_ctl(pid: str) -> bool:
    with suppress(OSError):
        words = [os.path.basename(word) for word in _read(pid, "cmdline").split("\0")]
        return "ctl" in words and not {"pybroker", "broker"}.isdisjoint(words)
    return False


def _read(pid: str, name: str) -> str:
    with open(f"/proc/{pid}/{name}", encoding="utf-8", errors="replace") as file:
        return file.read()
