"""Chooses where the daemon puts its control socket, and finds the broker that `pybroker ctl` means."""

from __future__ import annotations

import glob
import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from broker import system
from broker.cli.banner import WILDCARD_HOSTS, is_local
from broker.cli.options import default_store_path
from broker.config import CONFIG_VARIABLE, Config, Http, load
from broker.config.http import DEFAULT_HTTP_PORT, parse_http_address
from broker.config.paths import IN_MEMORY
from broker.errors import ConfigError
from broker.installation.files import SETTINGS

if TYPE_CHECKING:
    from broker.admin.remote import RemoteBroker

LOOPBACK_FOR_WILDCARD = {"": "localhost", "0.0.0.0": "127.0.0.1", "::": "::1"}
CONNECT_SECONDS = 10


def socket_path(config: Config) -> str:
    """Return the control socket of a daemon with these settings."""
    if config.http.socket:
        return config.http.socket
    if config.cluster.enabled or config.store.path == IN_MEMORY:
        return _storeless_socket()
    return f"{config.store.path or default_store_path()}-ctl"


def _storeless_socket() -> str:
    return os.path.join(system.state_folder(os.environ), "ctl")


def find_broker(url: str, settings_file: str | None, cafile: str | None) -> RemoteBroker:
    """Return a client for `--url`, or else for the first socket that answers, or else for the HTTP port."""
    from broker.admin.remote import RemoteBroker

    config = _load_leniently(settings_file)
    http = config.http
    has_settings = bool(settings_file or os.environ.get(CONFIG_VARIABLE))
    sockets = [] if url or not system.has_unix_sockets() else _candidate_sockets(config, has_settings)
    failures = []
    for path in dict.fromkeys(sockets):
        if not (failure := _probe(path)):
            return RemoteBroker(f"unix:{path}")
        failures.append(f"{path}: {failure}")
    advice = "start the broker with --http PORT, and give that address with --url"
    if failures:
        advice = (
            f"nor its socket ({'; '.join(failures)}). If the broker runs, give its settings with -c FILE "
            "or its socket with --url unix:PATH, and run this command as its user or as root"
        )
    if "://" not in url and not url.startswith("unix:"):
        url = _url_of(url or http.listen or str(DEFAULT_HTTP_PORT))
    return RemoteBroker(url, http.token or http.read_token, cafile, advice)


def _load_leniently(settings_file: str | None) -> Config:
    """Return the settings. If they are broken, look beside them for the socket of a running broker."""
    try:
        return load(settings_file)
    except ConfigError:
        folder = os.path.dirname(settings_file or os.environ.get(CONFIG_VARIABLE, ""))
        sockets = glob.glob(os.path.join(glob.escape(folder), "*-ctl"))
        if len(sockets) != 1:
            raise
        return Config(http=Http(socket=os.path.abspath(sockets[0])))


def _candidate_sockets(config: Config, has_settings: bool) -> Iterator[str]:
    """Settings that only name an HTTP address may be those of another broker than the default one."""
    if config.http.listen and not config.http.socket:
        address = parse_http_address(config.http.listen)
        is_here = is_local(address) or address.host in WILDCARD_HOSTS
        if not (is_here and config.store.path not in ("", IN_MEMORY)):
            return
    if not has_settings and not (config.store.path or config.http.socket) and os.path.isfile(SETTINGS):
        try:
            local = _load_leniently(SETTINGS)
        except ConfigError as error:
            print(f"pybroker: warning: {error}", file=sys.stderr)
            return
        yield socket_path(local)
        if local.store.path not in ("", IN_MEMORY) or local.http.socket:
            return  # the default broker is another one
    yield socket_path(config)
    if not (config.store.path or config.http.socket or config.cluster.enabled):
        yield _storeless_socket()


def _probe(path: str) -> str:
    """Return why the socket cannot be opened, or "" if it can."""
    from broker.admin.control_socket import connect

    try:
        connect(path, CONNECT_SECONDS).close()
    except OSError as error:
        return str(error.strerror or error)
    return ""


def _url_of(listen: str) -> str:
    try:
        address = parse_http_address(listen)
    except ValueError as error:
        raise ConfigError(f"--url must be {error}") from None
    return str(replace(address, host=LOOPBACK_FOR_WILDCARD.get(address.host, address.host)))
