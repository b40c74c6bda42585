"""Find what would keep a broker from starting, without taking its ports or changing its files."""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path

from broker import Config
from broker.config.http import parse_http_address
from broker.config.paths import IN_MEMORY
from broker.errors import BrokerError, ConfigError, MqttError, StoreError
from broker.mqtt.listener_tls import load_tls
from broker.runtime import system
from broker.store.database import check_format, is_empty
from broker.store.repair.snapshot import open_read_only
from broker.topic.name import check_topic_filter
from broker.transport.address import Address, parse_address
from broker.transport.listen import uses_epoll


def check_environment(config: Config, *, is_log_required: bool = True) -> list[str]:
    """Raise the kind of BrokerError that `serve` would, so that both exit with the same status.

    Return the problems despite which it would start.
    """
    problems = []
    load_tls(config)
    uses_epoll(config.transport.engine)
    addresses = [(url, parse_address(url)) for url in config.addresses]
    if config.http.listen:
        from broker.operations.admin.service import load_certificate

        load_certificate(config)
        addresses.append((config.http.listen, parse_http_address(config.http.listen)))
    _check_listeners(addresses)
    if config.store.path != IN_MEMORY and not config.cluster.enabled:
        _check_store(config.store.path)
    if config.message_log.path and (problem := folder_problem(config.message_log.path)):
        raise ConfigError(f"message_log.path: {problem}")
    if config.log.file and (problem := _log_file_problem(config.log.file)):
        if is_log_required:
            raise ConfigError(f"log.file: {problem}")
        problems.append(f"the log would go only to standard error: {problem}")
    for rule in config.store.fsync_for:
        try:
            check_topic_filter(rule.rpartition("=")[0])
        except MqttError as error:
            raise ConfigError(f"store.fsync_for: {rule!r}: {error}") from None
    return problems


def check_import(config: Config) -> list[str]:
    """Print what the next start would import from mosquitto, and return any problem. Raise StoreError."""
    from broker.operations.mosquitto.stored_data import is_pending, read_source, warn_if_not_imported

    if not is_pending(config):
        if warn_if_not_imported(config):
            return [f"{config.store.import_from} will not be imported, because the store exists"]
    elif found := read_source(config):
        print(f"would import {config.store.import_from} ({found[0].summary()})")
    return []


def find_used_address(config: Config) -> str | None:
    """Return an address in *config* on which another program listens. It is bound for a moment."""
    for url in config.addresses:
        address = parse_address(url)
        if address.port:
            family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
            try:
                with socket.socket(family) as probe:
                    system.allow_rebind(probe)
                    probe.bind((address.host, address.port))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    return url
    return None


def _log_file_problem(path: str) -> str | None:
    if os.path.exists(path):
        is_writable = os.access(path, os.W_OK) and not os.path.isdir(path)
        return None if is_writable else f"this user cannot write to {path}"
    folder = os.path.dirname(os.path.abspath(path))
    return folder_problem(folder) if os.path.exists(folder) else f"the folder {folder} does not exist"


def _check_listeners(addresses: list[tuple[str, Address]]) -> None:
    earlier: list[tuple[str, Address, set[str]]] = []
    for url, address in addresses:
        try:
            places = {_socket_file(address)} if address.scheme == "unix" else _local_hosts(address)
        except (OSError, UnicodeError) as error:
            raise BrokerError(f"cannot listen on {url}: {error}") from None
        if address.scheme != "unix" and address.port == 0:
            continue
        for other_url, other, other_places in earlier:
            if address.port == other.port and (
                _covers(places, other_places) or _covers(other_places, places)
            ):
                raise BrokerError(f"cannot listen on {url}: {other_url} uses the same address")
        earlier.append((url, address, places))


def _covers(hosts: set[str], others: set[str]) -> bool:
    """Return True if *hosts* contains one of *others*, or the wildcard of its address family."""
    return any(other in hosts or ("::" if ":" in other else "0.0.0.0") in hosts for other in others)


def _local_hosts(address: Address) -> set[str]:
    """Return the IP addresses of this machine that *address* names. Raise OSError if there are none."""
    hosts = set()
    failure = OSError("the host has no address")
    found = socket.getaddrinfo(address.host or None, 0, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    for family, _, _, _, socket_address in found:
        try:
            with socket.socket(family) as probe:
                probe.bind(socket_address)  # port 0, because a running broker may hold the real one
            hosts.add(str(socket_address[0]))
        except OSError as error:
            failure = error
    if not hosts:
        raise failure
    return hosts


def _socket_file(address: Address) -> str:
    path = Path(address.path).absolute()
    if not system.has_unix_sockets():
        raise ConfigError(f"cannot listen on {address}: this system has no Unix sockets")
    if not path.parent.exists():
        raise OSError(f"the folder {path.parent} does not exist")
    if problem := folder_problem(str(path.parent)):
        raise OSError(problem)
    if path.exists() and not path.is_socket():
        raise OSError(f"{path} exists and is not a socket")
    return os.path.realpath(path)


def _check_store(path: str) -> None:
    if os.path.isdir(path) or not os.path.basename(path):
        example = os.path.join(path, "broker.db")
        raise StoreError(f"store.path: {path} is a folder; name a file, such as {example}")
    if problem := folder_problem(os.path.dirname(os.path.realpath(path))):
        raise StoreError(f"store.path: {problem}")
    if not os.path.exists(path):
        return
    if not os.access(path, os.R_OK | os.W_OK):
        raise StoreError(f"store.path: this user cannot write to {path}")
    with open_read_only(path) as database:
        if not is_empty(database):
            check_format(database, path)


def folder_problem(folder: str) -> str | None:
    """Return why *folder* cannot be created or written to, or None if it can."""
    path = Path(folder).absolute()
    existing = next((each for each in (path, *path.parents) if os.path.lexists(each)), path)
    if not os.path.isdir(existing):
        return f"{existing} is not a folder"
    if not os.access(existing, os.W_OK | os.X_OK):
        return f"this user cannot write to {existing}"
    return None
