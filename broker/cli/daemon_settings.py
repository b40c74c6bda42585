"""Lets a reload read the daemon's settings again, from the same file, variables and flags."""

from __future__ import annotations

import argparse
import logging
import os
from dataclasses import replace

from broker import Broker, Config
from broker.cli import health, options
from broker.cli.audit import log_warnings
from broker.cli.ctl_target import socket_path
from broker.config import CONFIG_VARIABLE
from broker.config.loading import is_stream
from broker.core.service import Service, SettingsChange


def with_socket(config: Config) -> Config:
    """Return the settings with the daemon's default for `http.socket`."""
    return replace(config, http=replace(config.http, socket=socket_path(config)))


class DaemonSettings(Service):
    """It also follows `log.level`, and repeats the warnings about unsafe settings when they change."""

    def __init__(self, args: argparse.Namespace, config: Config) -> None:
        """Call this before the daemon changes its user, which moves the default folder."""
        self._args = args
        self.path: str | None = args.config or os.environ.get(CONFIG_VARIABLE)
        self._has_file = self.path is not None and not is_stream(os.path.expanduser(self.path))
        self._default_store = options.default_store_path()
        self._socket = config.http.socket

    def attach(self, broker: Broker) -> None:
        self._broker = broker
        broker._core.services.insert(1, self)  # early services finish a reload last
        if self._has_file:
            broker._recipe = replace(broker._recipe, read_settings=self._read)

    def _read(self) -> Config:
        config = options.read_settings(self._args)
        if config.store.path == options.default_store_path():
            config = replace(config, store=replace(config.store, path=self._default_store))
        return replace(config, http=replace(config.http, socket=config.http.socket or self._socket))

    def prepare_settings(self, config: Config) -> SettingsChange:
        has_changed = config != self._broker._core.config

        async def finish() -> None:
            if has_changed:
                health.record_addresses(self._broker.addresses)
                log_warnings(self._broker, self.path)

        return SettingsChange(lambda: logging.getLogger().setLevel(config.log.level.upper()), finish)
