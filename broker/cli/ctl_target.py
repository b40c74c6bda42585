"""Connects `pybroker ctl` to its broker: through `--url`, the control socket or the HTTP port."""

from __future__ import annotations

import os
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from broker.config import load
from broker.config.http import DEFAULT_HTTP_PORT, parse_http_address
from broker.config.loading import CONFIG_VARIABLE
from broker.errors import BrokerError, ConfigError
from broker.operations.installation.files import AUTHORITY
from broker.operations.installation.locations import load_settings
from broker.transport.address import Address

if TYPE_CHECKING:
    from broker.operations.admin.admin_client import AdminClient

LOOPBACK_FOR_WILDCARD = {"": "localhost", "0.0.0.0": "127.0.0.1", "::": "::1"}
HTTP_ADVICE = "start the broker with --http PORT, and give that address with --url"


def find_broker(url: str, settings_file: str | None, cafile: str | None) -> AdminClient:
    """Return a client for `--url`, or else for the installation's broker. Raise BrokerError."""
    from broker.operations.admin.admin_client import AdminClient
    from broker.operations.installation.discovery import Search, ask, describe_settings

    if url.startswith("unix:"):
        return AdminClient(url, advice="check that the broker runs, and run this as its user or as root")
    if url:
        # The token of the working directory or of an image is not for another broker.
        named = settings_file or os.environ.get(CONFIG_VARIABLE)
        http = (load_settings(named, (), ()) if named else load()).http
        url = url if "://" in url else str(_address_of(url))
        return AdminClient(url, http.token or http.read_token, cafile, HTTP_ADVICE)
    search = Search(settings_file)
    if running := search.find_running():
        return AdminClient(running.url)
    if search.is_socket_taken and search.names_no_port:
        raise BrokerError(
            f"found no broker that runs with {search.settings_file} ({'; '.join(search.failures)}); "
            "if you mean another broker, name it with --url"
        )
    http = search.config.http
    advice = "check that the broker runs" if http.listen else HTTP_ADVICE
    if search.failures:
        remedy = "If the broker runs, give its settings with -c FILE or its socket"
        if settings_file and search.settings_file:
            remedy = (
                f"ctl found no broker that runs with {search.settings_file}. If one does, give its socket"
            )
        advice = (
            f"nor its socket ({'; '.join(search.failures)}). {remedy} with --url unix:PATH, "
            "and run this command as its user or as root"
        )
    address = _address_of(http.listen or str(DEFAULT_HTTP_PORT))
    authority = _authority_beside(search.settings_file)
    broker = AdminClient(str(address), http.token or http.read_token, cafile, advice, authority)
    if search.settings_file:
        with closing(broker):  # each call connects anew
            found = ask(broker)
        if search.is_other_broker(found):
            raise BrokerError(
                f"the broker at {address} {describe_settings(found)}, not with {search.settings_file}; "
                "if you mean that broker, name it with --url"
            )
    return broker


def _authority_beside(settings_file: str | None) -> str:
    path = os.path.join(os.path.dirname(settings_file), AUTHORITY) if settings_file else ""
    return path if os.access(path, os.R_OK) else ""


def _address_of(listen: str) -> Address:
    try:
        address = parse_http_address(listen)
    except ValueError as error:
        raise ConfigError(f"--url must be {error}") from None
    return replace(address, host=LOOPBACK_FOR_WILDCARD.get(address.host, address.host))
