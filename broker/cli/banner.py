"""The summary that `serve` prints at startup and `check` previews."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from dataclasses import replace

from broker import Broker, Config
from broker.config.paths import IN_MEMORY
from broker.transport.base import is_loopback
from broker.transport.listen import Address, parse_address

WILDCARD_HOSTS = ("0.0.0.0", "::", "")


def describe_listener(url: str, broker: Broker) -> str:
    """Return *url* and the clients that may connect to it."""
    address = parse_address(url)
    if broker._core.hooks.authenticates:
        clients = "clients that the on_connect hooks accept"
    else:
        clients = _anonymous_clients(address, broker.config.protocol.anonymous)
    if address.encrypted and broker.config.tls.client_certificates == "required":
        clients += ", with a client certificate"
    return f"{url} for {clients}"


def _anonymous_clients(address: Address, anonymous: str) -> str:
    local = "clients of this machine, without authentication"
    advice = "(--set protocol.anonymous=everywhere admits them)"
    if anonymous == "never":
        return "nobody: protocol.anonymous is never, and no hook authenticates"
    if anonymous == "everywhere":
        return "everybody who reaches it, without authentication"
    if address.scheme == "unix" or address.host == "localhost" or is_loopback(address.host):
        return local
    if address.host in WILDCARD_HOSTS:
        return f"{local}; clients from other machines are refused without authentication {advice}"
    return f"nobody: clients are refused without authentication {advice}"


def describe_front_ends(urls: Sequence[str], config: Config) -> list[str]:
    """Return a line for each URL that serves a protocol other than MQTT."""
    paths = []
    if config.channels.enabled:
        paths.append(("channels", config.channels.path))
    addresses = [address for address in map(parse_address, urls) if address.websocket]
    return [f"{name} at {replace(address, path=path)}" for address in addresses for name, path in paths]


def describe_store(config: Config) -> str:
    """Return where sessions and messages are stored, and which failures they survive."""
    store = config.store
    if store.path == IN_MEMORY:
        return "sessions and messages are kept in memory: a restart loses them"
    survives = "a power loss" if store.fsync == "always" else "a crash of this program, not a power loss"
    return f"sessions and messages are kept in {os.path.abspath(store.path)} and survive {survives}"


def example_command(urls: Sequence[str]) -> str:
    """Return a command that publishes to the first listener that mosquitto_pub can use."""
    for address in map(parse_address, urls):
        if address.websocket:
            continue
        if address.scheme == "unix":
            target = f"--unix {shlex.quote(address.path)}"
        else:
            host = "localhost" if address.host in WILDCARD_HOSTS else address.host
            target = f"-h {host} -p {address.port}" + (" --cafile ca.pem" if address.encrypted else "")
        return f"try: mosquitto_pub {target} -t hello -m world"
    return f"try: an MQTT client for WebSocket with the address {urls[0]}"
