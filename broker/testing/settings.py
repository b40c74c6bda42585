"""Builds the Config of a test broker, with ports that stay the same across restarts."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from broker.config import Config, load
from broker.config.loading import from_table
from broker.embedding.arguments import make_config, wrong_type
from broker.errors import ConfigError
from broker.transport.address import parse_address
from broker.transport.listen import bind_tcp

Settings = Mapping[str, Any] | Config | str | os.PathLike[str]

FREE_PORT = "tcp://127.0.0.1:0"


def build_config(settings: object, listen: str | Sequence[str] | None) -> Config:
    """Return the Config for the arguments of `MqttBroker`. The environment is not read."""
    if settings is None:
        config = Config()
    elif isinstance(settings, Config):
        config = settings
    elif isinstance(settings, Mapping):
        config = from_table(Config, settings, "settings")
        if listen is None and "listen" in settings:
            listen = config.listen
    elif isinstance(settings, str | os.PathLike):
        config = load(settings, environ={})
    else:
        raise wrong_type("settings", "a dict, a Config or the path of a TOML file", settings)
    config = make_config(config, FREE_PORT if listen is None else listen, None)
    if not config.addresses:
        raise ConfigError("listen must name at least one address")
    return config


async def choose_ports(config: Config, reservations: ExitStack) -> Config:
    """Return *config* with a free port in place of each port 0."""
    listen = [await _choose_port(url, reservations) for url in config.listen]
    listeners = [
        replace(each, address=await _choose_port(each.address, reservations)) for each in config.listeners
    ]
    # On Linux the broker can listen on a reserved port, so no other test can take it during an outage.
    if sys.platform != "linux":
        reservations.close()
    return replace(config, listen=tuple(listen), listeners=tuple(listeners))


async def _choose_port(url: str, reservations: ExitStack) -> str:
    address = parse_address(url)
    if address.scheme == "unix" or address.port:
        return url
    sockets = [reservations.enter_context(each) for each in await bind_tcp(address.host, 0)]
    return str(replace(address, port=sockets[0].getsockname()[1]))
