"""What a running broker tells `pybroker ctl` and `pybroker backup` about its settings and files."""

from __future__ import annotations

import os
from typing import NamedTuple, Protocol, runtime_checkable

from broker.config.settings_text import format_settings
from broker.core.state import Core
from broker.operations.admin.control_socket import is_socket_request
from broker.operations.admin.openapi import BOOLEAN, STRING, nullable, record

DESCRIPTION = record(
    settings_file=nullable(STRING),
    working_folder=STRING,
    http_listen=STRING,
    has_default_socket=BOOLEAN,
    settings=nullable(STRING),
)


class Description(NamedTuple):
    settings_file: str | None
    working_folder: str
    http_listen: str
    has_default_socket: bool
    settings: str | None  # those in force, as TOML


@runtime_checkable
class Daemon(Protocol):
    """The service that knows how the daemon was started. An embedded broker has none."""

    settings_file: str | None
    working_folder: str
    has_default_socket: bool


def describe_installation(core: Core) -> Description:
    daemon = next((each for each in core.services if isinstance(each, Daemon)), None)
    return Description(
        settings_file=daemon.settings_file if daemon else None,
        working_folder=daemon.working_folder if daemon else os.getcwd(),
        http_listen=core.config.http.listen,
        has_default_socket=daemon is not None and daemon.has_default_socket,
        # They include secrets that no token may reveal. The users of the socket can read those anyway.
        settings=format_settings(core.config) if is_socket_request() else None,
    )
