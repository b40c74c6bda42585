"""The summary that `serve` prints at startup and `check` previews."""

from __future__ import annotations

import os
import shlex
from collections.abc import Container, Sequence
from dataclasses import replace

from broker import Broker, Config
from broker.config import Auth, ListenerSettings
from broker.config.http import parse_http_address
from broker.config.paths import IN_MEMORY
from broker.core.listener_policy import ListenerPolicy
from broker.transport.address import Address, parse_address
from broker.transport.base import is_loopback

WILDCARD_HOSTS = ("0.0.0.0", "::", "")


def describe_listener(url: str, broker: Broker, settings: ListenerSettings | None = None) -> str:
    """Return *url* and the clients that may connect to it. *settings* default to the top-level ones."""
    config = broker.config
    _, auth, tls, proxy = settings or (url, config.auth, config.tls, config.proxy)
    address = parse_address(url)
    certificates = tls.client_certificates if address.encrypted else "none"
    policy = ListenerPolicy(config, tls, auth)
    has_login_hooks = broker._core.hooks.has_login
    has_logins = config.verifies_logins(auth)
    certificate_is_enough = tls.user_name != "connect" if has_logins else not has_login_hooks
    if certificates == "required" and certificate_is_enough:
        clients = "clients"
    elif has_logins:
        clients = _login_clients(auth, auth.password_file or config.dynamic_security.file)
    elif has_login_hooks:
        clients = "clients that the login accepts"
    elif address.websocket and config.cable.is_protected and policy.trusts_loopback_by_default:
        clients = "cable, and no anonymous MQTT clients (auth.anonymous admits them)"
    else:
        has_hook = broker._core.hooks.on_connect.is_handled
        clients = _anonymous_clients(address, policy, is_proxied=proxy.protocol, has_hook=has_hook)
    if certificates == "required":
        clients += " with a client certificate" if certificate_is_enough else ", with a client certificate"
    elif certificates == "optional" and certificate_is_enough:
        clients = f"clients with a client certificate, and otherwise for {clients}"
    if address.encrypted and tls.has_psk_logins:
        holders = f"clients with a key in {tls.psk_file}"
        clients = f"{holders}, and otherwise for {clients}" if tls.certificate else holders
    elif address.encrypted and not tls.certificate:
        clients += f"; only with a key in {tls.psk_file}"
    if broker._core.hooks.on_connect.is_handled and (has_logins or not has_login_hooks):
        admitted, semicolon, refused = clients.partition(";")
        if not admitted.startswith("nobody"):
            clients = f"{admitted}, if the on_connect hooks accept them{semicolon}{refused}"
    if proxy.protocol:
        clients += f"; only through proxies in {', '.join(proxy.networks)}"
    return f"{url} for {clients}"


def _login_clients(auth: Auth, user_file: str) -> str:
    groups = {
        "clients with a valid token": auth.jwt.enabled,
        f"the users in {user_file}": user_file,
        "users that the HTTP callback accepts": auth.http.url,
        "the users in the database (auth.sql)": auth.sql.url,
        "anonymous clients of this machine": auth.anonymous == "loopback",
        "anonymous clients from everywhere": auth.anonymous == "everywhere",
    }
    return " and ".join(text for text, applies in groups.items() if applies)


def _anonymous_clients(address: Address, policy: ListenerPolicy, *, is_proxied: bool, has_hook: bool) -> str:
    anonymous = policy.anonymous
    local = "clients of this machine, without authentication"
    advice = f"(--set {policy.anonymous_setting}=everywhere admits them)"
    if has_hook:
        advice = "(on_connect can only refuse, so check credentials in a LoginHook)"
    if anonymous == "never":
        return f"nobody: {policy.anonymous_setting} is never, and there is no login"
    if anonymous == "everywhere":
        return "everybody who reaches it, without authentication"
    if is_local(address) and not is_proxied:
        return local
    if address.host in WILDCARD_HOSTS and not is_proxied:
        return f"{local}; clients from other machines are refused without authentication {advice}"
    return f"nobody: clients are refused without authentication {advice}"


def is_local(address: Address) -> bool:
    """Return True if only this machine can reach *address*."""
    return address.scheme == "unix" or address.host == "localhost" or is_loopback(address.host)


def describe_front_ends(urls: Sequence[str], config: Config) -> list[str]:
    """Return a line for each URL that serves a protocol other than MQTT."""
    paths = [("cable", path) for path in config.cable.paths if config.cable.enabled]
    if config.channels.enabled:
        paths.append(("channels", config.channels.path))
    addresses = [address for address in map(parse_address, urls) if address.websocket]
    lines = [f"{name} at {replace(address, path=path)}" for address in addresses for name, path in paths]
    if logins := cable_logins(config):
        lines.append(f"cable clients log in through {' or '.join(logins)} instead, from any address")
    if config.cable.enabled and config.cable.anonymous:
        lines.append("cable admits visitors without credentials from any address")
    return lines


def cable_logins(config: Config) -> list[str]:
    """Return the settings that replace the listeners' login rules for cable clients."""
    cable = config.cable
    return [f"cable.{name}" for name in ("jwt_secret", "rpc_url") if cable.enabled and getattr(cable, name)]


def describe_http(url: str, broker: Broker) -> str:
    """Return the dashboard's address and the people who can use it."""
    http = broker.config.http
    is_remote = not is_local(parse_http_address(url))
    if http.token:
        text = f"dashboard at {url}/ with full access for holders of http.token"
        text += ", which is sent unencrypted" if is_remote and not http.encrypted else ""
    elif http.read_token or broker._core.access.has_logins:
        text = f"dashboard at {url}/ with full access for nobody until http.token is set"
    else:
        text = f"dashboard at {url}/ with full access for every user of this machine"
        text += "; only requests to localhost are served until http.token is set" if is_remote else ""
    return text + (" (http.read_token can read)" if http.read_token else "")


def describe_store(config: Config) -> str:
    """Return where sessions and messages are stored, and which failures they survive."""
    if config.cluster.enabled:
        servers = ", ".join(config.cluster.servers)
        return f"cluster node {config.node_name}: sessions and messages are kept in NATS at {servers}"
    store = config.store
    if store.path == IN_MEMORY:
        return "sessions, messages and bans are kept in memory: a restart loses them"
    survives = "a power loss" if store.fsync == "always" else "a crash of this program, not a power loss"
    text = f"sessions and messages are kept in {os.path.abspath(store.path)} and survive {survives}"
    levels = (rule.rpartition("=") for rule in store.fsync_for)
    unsynced = ", ".join(repr(topic_filter) for topic_filter, _, level in levels if level != "always")
    if unsynced and store.fsync == "always":
        text += f"; a power loss can cost messages on {unsynced} (store.fsync_for)"
    if delayed := ", ".join(map(repr, store.delay_retained)):
        text += (
            f"; a crash or power loss can cost the last ten seconds of retained values on {delayed}"
            " (store.delay_retained)"
        )
    return text


def example_command(
    urls: Sequence[str], with_password: Container[str] = (), with_psk: Container[str] = ()
) -> str:
    """Return a command that publishes to a listener, preferably one that `pybroker pub` can use."""
    commands = []
    for address in map(parse_address, urls):
        if address.websocket:
            continue
        host = "localhost" if address.host in WILDCARD_HOSTS else address.host
        target = f"-h {host} -p {address.port}"
        if address.scheme == "unix":
            command = f"mosquitto_pub --unix {shlex.quote(address.path)}"
        elif address.encrypted and str(address) in with_psk:
            command = f"mosquitto_pub {target} --psk-identity NAME --psk KEY"
        else:
            command = f"pybroker pub {target}{' --cafile ca.pem' if address.encrypted else ''}"
        if str(address) in with_password:
            command += " -u USER -P PASSWORD"
        commands.append(command)
    if not commands:
        return f"try: an MQTT client for WebSocket with the address {urls[0]}"
    command = next((each for each in commands if each.startswith("pybroker")), commands[0])
    return f"try: {command} -t hello -m world"
