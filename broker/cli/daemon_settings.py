"""Lets a reload read the daemon's settings again, from the same file, variables and flags."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
from dataclasses import replace

from broker import Broker, Config
from broker.cli import health, options, privileges
from broker.cli.audit import log_warnings
from broker.core.service import Service, SettingsChange
from broker.operations.installation import locations
from broker.operations.installation.last_run import save_last_run
from broker.runtime import system

PROBE_SECONDS = 1


class DaemonSettings(Service):
    """It also follows `log.level`, and repeats the warnings about unsafe settings when they change."""

    def __init__(self, args: argparse.Namespace, config: Config) -> None:
        """Call this before the daemon changes its user, which moves the default folder."""
        self._args = args
        self.settings_file = locations.absolute_settings(locations.named_settings(args.config))
        self.working_folder = os.path.abspath(os.sep)
        with contextlib.suppress(OSError):  # it may have been deleted
            self.working_folder = os.getcwd()
        self.has_default_socket = not config.http.socket
        self._default_store = locations.default_store_path()
        self._socket = locations.socket_path(config)
        self._claim = contextlib.ExitStack()  # keeps other daemons away until the socket is open

    def change_user(self, config: Config) -> Config:
        """Give up root, and return *config* with a control socket for the new user. Raise ConfigError."""
        has_shared_socket = self.has_default_socket and not locations.store_file(config)
        if config.user and has_shared_socket:
            from broker.cli.preflight import folder_problem

            fallback = locations.RUNTIME_SOCKET.format(user=config.user)
            folder = os.path.dirname(fallback)
            privileges.change_user(config.user, own_folder=folder)
            if folder_problem(os.path.dirname(self._socket)) and os.access(folder, os.W_OK):
                self._socket = fallback
        else:
            privileges.change_user(config.user)
        if has_shared_socket and not _claim_socket(self._socket, self._claim) and self.settings_file:
            self._socket = locations.spare_socket_path(self._socket, self.settings_file)
        return self._with_socket(config)

    def attach(self, broker: Broker) -> None:
        self._broker = broker
        broker._core.services.insert(1, self)  # early services finish a reload last
        if self.settings_file:
            broker._recipe = replace(broker._recipe, read_settings=self._read)

    def announce(self) -> None:
        """Record the settings in force for health checks and backups."""
        self._claim.close()
        self._record()

    def warn_in_background(self) -> asyncio.Future[None]:
        """Warn about the settings in force. This uses a thread, because a large ACL file takes seconds."""
        return asyncio.get_running_loop().run_in_executor(None, log_warnings, self._broker, self._args.config)

    def _record(self) -> None:
        health.record_addresses(self._broker.addresses)
        save_last_run(self._broker._core.config, self.settings_file, self.working_folder)

    def _read(self) -> Config:
        config = options.read_settings(self._args)
        if config.store.path == locations.default_store_path():
            config = replace(config, store=replace(config.store, path=self._default_store))
        return self._with_socket(config)

    def _with_socket(self, config: Config) -> Config:
        return replace(config, http=replace(config.http, socket=config.http.socket or self._socket))

    def prepare_settings(self, config: Config) -> SettingsChange:
        has_changed = config != self._broker._core.config

        async def finish() -> None:
            if has_changed:
                self._record()
                await self.warn_in_background()

        return SettingsChange(lambda: logging.getLogger().setLevel(config.log.level.upper()), finish)


def _claim_socket(path: str, claim: contextlib.ExitStack) -> bool:
    """Return False if another daemon has this socket, or is about to open it. *claim* holds the lock."""
    from broker.operations.admin.control_socket import connect

    if not system.has_unix_sockets():
        return True
    with contextlib.suppress(OSError):
        folder = os.path.dirname(path)
        os.makedirs(folder, 0o700, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY)
        claim.callback(os.close, descriptor)
        if system.try_lock(descriptor):
            connect(path, PROBE_SECONDS).close()  # raises unless a daemon is listening
        return False
    return True
