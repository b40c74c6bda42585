"""The NATS servers that a cluster refuses or warns about, by their versions and greetings."""

from __future__ import annotations

import json
import re
import socket
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

from broker.cluster.errors import ClusterError
from broker.config.cluster import Cluster
from broker.config.schema import Default

ServerVersion = tuple[int, ...]

OLDEST = (2, 9, 0)
OLDEST_REPLICATED = (2, 10, 27)  # conditional writes are not atomic in 2.9; this is the oldest tested
OLDEST_RELIABLE = (2, 11, 0)  # a race at the start of 2.10.23 to 2.10.29 can keep a server from replicating
RECOMMENDED = (2, 14, 6)
GREETING_SECONDS = 2.0
MAX_GREETING_BYTES = 64 << 10


class Greeting(NamedTuple):
    version: ServerVersion
    server_id: str
    is_clustered: bool


def _format(version: ServerVersion) -> str:
    return ".".join(map(str, version))


def check_version(version: ServerVersion, url: str, replicas: int) -> None:
    """Raise ClusterError if a node cannot use the server."""
    oldest = OLDEST_REPLICATED if replicas > 1 else OLDEST
    if version < oldest:
        raise ClusterError(
            f"nats-server {_format(version)} at {url} is too old: cluster.replicas = {replicas} needs "
            f"at least {_format(oldest)}; install {_format(RECOMMENDED)} or later"
        )


def describe_unreliable(version: ServerVersion, url: str, replicas: int) -> str | None:
    """Return a warning if a node accepts the server, but the operator should upgrade it."""
    if replicas == 1 or not OLDEST_REPLICATED <= version < OLDEST_RELIABLE:
        return None
    return (
        f"nats-server {_format(version)} at {url} sometimes fails to replicate after a restart; "
        f"stop the nodes and upgrade all servers to {_format(RECOMMENDED)} or later"
    )


def inspect_servers(settings: Cluster) -> list[str]:
    """Return a problem for each server that is old or does not tell its version, and for separate ones."""
    problems = []
    greetings = {}
    for url in settings.servers:
        try:
            greeting = greetings[url] = _read_greeting(url)
            is_single = isinstance(settings.replicas, Default) and not greeting.is_clustered
            replicas = 1 if is_single else int(settings.replicas)
            check_version(greeting.version, url, replicas)
        except ClusterError as error:
            problems.append(str(error))
        except (OSError, ValueError) as error:
            problems.append(f"the version of NATS at {url} is unknown: {error}")
        else:
            if warning := describe_unreliable(greeting.version, url, replicas):
                problems.append(warning)
    if warning := _describe_separate(greetings):
        problems.append(warning)
    return problems


def find_separate_servers(settings: Cluster) -> str | None:
    """Return a problem if the addresses lead to servers that share no data. This blocks."""
    greetings = {}
    for url in settings.servers:
        with suppress(OSError, ValueError):
            greetings[url] = _read_greeting(url)
    return _describe_separate(greetings)


def _describe_separate(greetings: dict[str, Greeting]) -> str | None:
    urls = {greeting.server_id: url for url, greeting in greetings.items()}
    if len(urls) < 2 or all(greeting.is_clustered for greeting in greetings.values()):
        return None
    return (
        f"{' and '.join(urls.values())} are separate NATS servers, so nodes would not share their data; "
        "join the servers into a NATS cluster, or keep one of them in cluster.servers"
    )


def _read_greeting(url: str) -> Greeting:
    """Read the server's greeting, which precedes TLS and the login. Raise OSError or ValueError."""
    parts = urlsplit(url)
    address = (parts.hostname, parts.port or 0)
    with socket.create_connection(address, GREETING_SECONDS) as stream, stream.makefile("rb") as lines:
        greeting = lines.readline(MAX_GREETING_BYTES)
    fields = json.loads(greeting.removeprefix(b"INFO")) if greeting.startswith(b"INFO {") else {}
    numbers = re.match(r"(\d+)\.(\d+)\.(\d+)", str(fields.get("version")))
    if numbers is None:
        raise ValueError("the answer is not that of a NATS server")
    return Greeting(tuple(map(int, numbers.groups())), str(fields.get("server_id")), "cluster" in fields)
