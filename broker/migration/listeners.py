"""Translate listeners, TLS and access control."""

from __future__ import annotations

import os
import re
import secrets
import socket
import struct
from collections.abc import Callable

from broker.acl.file import read_rules
from broker.auth.password_file import read_passwords
from broker.errors import ConfigError
from broker.migration.directives import explain
from broker.migration.parser import MosquittoConfig
from broker.migration.scope import Scope, Table, without_empty

TLS_VERSIONS = {"tlsv1": "1.2", "tlsv1.1": "1.2", "tlsv1.2": "1.2", "tlsv1.3": "1.3"}
SIOCGIFADDR = 0x8915  # asks Linux for the IPv4 address of an interface


def translate_listeners(config: MosquittoConfig) -> Table:
    """Return the top-level settings for all listeners, in the short form if they share their settings."""
    scopes = dict.fromkeys(map(config.security_of, config.listeners))
    passwords = {scope: _checked_file(scope, "password_file", read_passwords) for scope in scopes}
    acls = {scope: _checked_file(scope, "acl_file", read_rules) for scope in scopes}
    shares_acl = len(set(acls.values())) == 1
    shared = {"acl": {"file": next(iter(acls.values())) if shares_acl else None}, "http": _http(config)}
    if "check_retain_source" not in config.general.directives:  # mosquitto's default is true
        level, text = explain("check_retain_source")
        for scope in scopes:
            if scope.text("acl_file"):
                scope.say(level, "acl_file", f"{text}, as with check_retain_source false")
    tables = []
    for listener in config.listeners:
        security = config.security_of(listener)
        tables.append(_listener(listener, security, passwords[security]))
        if acls[security] and not shares_acl:
            tables[-1]["acl"] = {"file": acls[security]}
    _report_unverified_names(config, tables)
    auth = tables[0]["auth"]
    tls: Table = next((each["tls"] for each in tables if "tls" in each), {})
    plain = {} if "client_certificates" in tls else tls  # server certificates do not affect plain listeners
    if shares_acl and all(each["auth"] == auth and each.get("tls", plain) == tls for each in tables):
        return {"listen": [each["address"] for each in tables], "auth": auth, "tls": tls, **shared}
    return {"listeners": tables, "auth": {"anonymous": "never"}, **shared}


def _report_unverified_names(config: MosquittoConfig, tables: list[Table]) -> None:
    """mosquitto believes any user name on a listener without passwords, even that of another's user."""
    verifies = ["password_file" in each["auth"] or "user_name" in each.get("tls", ()) for each in tables]
    for listener, is_verified in zip(config.listeners, verifies, strict=True):
        if any(verifies) and not is_verified and config.security_of(listener).text("acl_file"):
            text = "nothing verifies user names here, so the ACL treats these clients as anonymous"
            listener.say("warning", "listener", text)


def _http(config: MosquittoConfig) -> Table:
    """mosquitto's API only reads. The admin API gives full control, so it gets a token."""
    if not config.http_listeners:
        return {}
    listener, *others = config.http_listeners
    for each in others:
        each.say("warning", "protocol", "left out, because pybroker has one HTTP listener")
    text = "pybroker serves its own dashboard and API here; sign in with the generated http.token"
    listener.say("warning", "protocol", text)
    host, port = _host_and_port(listener, "", names_interface=False)
    if listener.text("certfile") or listener.text("keyfile"):
        listener.say("warning", "certfile", "the dashboard is on loopback without TLS; see http.listen")
        host = "127.0.0.1"
    address = _url("http", listener, host, port)
    return {"listen": address, "token": secrets.token_hex(24), "trust_loopback": False}


def _checked_file(scope: Scope, name: str, read: Callable[[str], object]) -> str | None:
    """A missing file is only a warning, because the broker does not start without it."""
    path = scope.path(name)
    if path and os.access(path, os.R_OK):
        try:
            read(path)
        except ConfigError as error:
            scope.say("error", name, str(error))
    return path


def _listener(listener: Scope, security: Scope, password_file: str | None) -> Table:
    tls = _tls(listener)
    is_implicit = listener.heading.name == "default listener"
    allows_anonymous = security.flag("allow_anonymous")
    if (own_choice := listener.flag("listener_allow_anonymous")) is not None:
        allows_anonymous = own_choice
    anonymous = "everywhere" if allows_anonymous else "never"
    if is_implicit and allows_anonymous is None and not (password_file or listener.directives):
        anonymous = "loopback"
    if anonymous == "never" and not password_file and "user_name" not in tls:
        if "client_certificates" in tls:  # pybroker would admit every holder of a certificate
            listener.say("error", "require_certificate", "needs use_identity_as_username or a password_file")
        else:
            listener.say("warning", "listener", "admits nobody without allow_anonymous or a password_file")
    address = _address(listener, bool(tls), "localhost" if is_implicit else "")
    auth = {"anonymous": anonymous, "password_file": password_file}
    return without_empty({"address": address, "auth": auth, "tls": tls})


def _address(listener: Scope, uses_tls: bool, default_host: str) -> str:
    is_websocket = listener.choice("protocol", {"mqtt": False, "websockets": True})
    scheme = ("wss" if uses_tls else "ws") if is_websocket else ("tls" if uses_tls else "tcp")
    host, port = _host_and_port(listener, default_host, names_interface=bool(is_websocket))
    if port == "0" and host and scheme == "tcp":
        return "unix:" + os.path.join(listener.folder, host)
    return _url(scheme, listener, host, port)


def _host_and_port(listener: Scope, default_host: str, names_interface: bool) -> tuple[str, str]:
    """With *names_interface*, the host can be the name of a network interface."""
    if listener.heading.name == "listener":
        port, _, host = listener.heading.word.partition(" ")
    else:
        number = listener.number("port")
        port = "1883" if number is None else str(number)
        host = listener.text("bind_address") or default_host
    if interface := listener.text("bind_interface"):
        return _interface_address(listener, "bind_interface", interface), port
    if names_interface and re.fullmatch(r"[a-z][\w-]*(\.[0-9]+)?", host) and not _is_own_host_name(host):
        host = _interface_address(listener, "listener", host)
    return host, port


def _is_own_host_name(name: str) -> bool:
    return name in ("localhost", socket.gethostname().partition(".")[0])


def _interface_address(listener: Scope, directive: str, interface: str) -> str:
    if interface in ("lo", "lo0"):
        return "127.0.0.1"
    try:
        import fcntl

        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            reply = fcntl.ioctl(probe, SIOCGIFADDR, struct.pack("256s", interface.encode()[:15]))
    except (ImportError, OSError, UnicodeError):
        listener.say("error", directive, f"cannot find the address of the interface {interface}; give that")
        return "127.0.0.1"
    address = socket.inet_ntoa(reply[20:24])
    listener.say("warning", directive, f"pybroker listens on {address}, the present address of {interface}")
    return address


def _url(scheme: str, listener: Scope, host: str, port: str) -> str:
    if not re.fullmatch(r"[0-9]{1,5} [\w.:%-]*", f"{port} {host}") or not 0 < int(port) < 65536:
        listener.say("error", "listener", "expected a port from 1 to 65535 and an optional address")
    host = host or listener.choice("socket_domain", {"ipv4": "0.0.0.0", "ipv6": "::"}) or "*"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def _tls(listener: Scope) -> Table:
    tls: Table = {"certificate": listener.path("certfile"), "key": listener.path("keyfile")}
    requires_certificate = listener.flag("require_certificate")
    uses_identity = listener.flag("use_identity_as_username")
    if not (any(tls.values()) or requires_certificate or uses_identity):
        return {}
    if not all(tls.values()):
        listener.say("error", "listener", "TLS needs both certfile and keyfile")
    tls["ciphers"] = listener.text("ciphers")
    tls["minimum_version"] = listener.choice("tls_version", TLS_VERSIONS)
    if listener.text("tls_version") in ("tlsv1", "tlsv1.1"):
        listener.say("warning", "tls_version", "pybroker needs TLS 1.2 or later")
    if requires_certificate:
        tls["client_certificates"] = "required"
        tls["client_ca"] = listener.path("cafile") or listener.path("capath")
        tls["crl"] = listener.path("crlfile")
        tls["user_name"] = "common_name" if uses_identity else None
        if not tls["client_ca"]:
            listener.say("error", "require_certificate", "needs cafile or capath")
        elif listener.text("cafile") and listener.text("capath"):
            listener.say("warning", "capath", "only cafile is used; add these authorities to it")
    elif uses_identity:
        listener.say("error", "use_identity_as_username", "needs require_certificate true")
    return without_empty(tls)
