"""Translate listeners, TLS and access control."""

from __future__ import annotations

import os
import re
import secrets
import socket
import struct
from collections.abc import Callable

from broker.auth.acl.file import read_rules
from broker.auth.acl.rules import Rule
from broker.auth.password_file import read_passwords
from broker.config.psk_file import read_keys
from broker.errors import ConfigError
from broker.operations.mosquitto.directives import CIPHERS, LOGIN_SECONDS, PROTECTING, explain
from broker.operations.mosquitto.go_auth import GoAuth, translate_go_auth
from broker.operations.mosquitto.parser import MosquittoConfig
from broker.operations.mosquitto.scope import Scope, Table, without_empty
from broker.transport.psk import supports_psk

TLS_VERSIONS = {"tlsv1": "1.1", "tlsv1.1": "1.1", "tlsv1.2": "1.2", "tlsv1.3": "1.3"}
NAME_SOURCES = {"use_identity_as_username": "first_common_name", "use_subject_as_username": "subject"}
SOCKET_MODE = "0770"  # mosquitto's, whatever the umask
SIOCGIFADDR = 0x8915  # asks Linux for the IPv4 address of an interface


def translate_listeners(config: MosquittoConfig) -> Table:
    """Return the top-level settings for all listeners, in the short form if they share their settings."""
    passwords = {
        each: _access_file(config, each, "password_file", read_passwords) for each in config.listeners
    }
    acls = {each: _acl_file(config, each) for each in config.listeners}
    tables = [_listener(config, each, passwords[each]) for each in config.listeners]
    for listener, table in zip(config.listeners, tables, strict=True):
        if go_auth := _go_auth(config, listener, table):
            table["auth"] |= without_empty({"password_file": go_auth.password_file, "sql": go_auth.sql})
            acls[listener] = go_auth.acl_file
    shares_acl = len(set(acls.values())) == 1
    for path, table in zip(acls.values(), tables, strict=True):
        if path and not shares_acl:
            table["acl"] = {"file": path}
    _report_unverified_names(acls, tables)
    # A served file can gain its first Unix listener at a reload, but a new mode needs a restart.
    needs_mode = config.is_served or any(each["address"].startswith("unix:") for each in tables)
    shared = {
        "transport": {"socket_mode": SOCKET_MODE if needs_mode else None},
        "acl": {"file": next(iter(acls.values())) if shares_acl else None},
        "websocket": {"origins": _origins(config.listeners, tables)},
        "http": _http(config),
    }
    has_handshakes = any(each["address"].startswith(("tls", "ws")) for each in tables)
    timeout = {"handshake_timeout": LOGIN_SECONDS if has_handshakes else None}
    auth = tables[0]["auth"]
    tls: Table = next((each["tls"] for each in tables if "tls" in each), {})
    # Server certificates do not affect plain listeners.
    plain = {} if "client_certificates" in tls or "psk_file" in tls else tls
    if shares_acl and all(each["auth"] == auth and each.get("tls", plain) == tls for each in tables):
        return {"listen": [each["address"] for each in tables], "auth": auth, "tls": tls | timeout, **shared}
    return {"listeners": tables, "auth": {"anonymous": "never"}, "tls": timeout, **shared}


def _go_auth(config: MosquittoConfig, listener: Scope, table: Table) -> GoAuth | None:
    """Refuse the other logins of the listener, whose clients go-auth would still ask the database about."""
    plugins = [each for each in config.plugins.used_on(listener) if each.is_go_auth]
    if not plugins:
        return None
    conflicts = {
        "a second go-auth": len(plugins) > 1,
        "anonymous clients": table["auth"]["anonymous"] != "never",
        "user names from certificates or keys": _names_users(table.get("tls", {})),
        "mosquitto's password_file": _sources(config, listener, "password_file"),
        "mosquitto's acl_file": _sources(config, listener, "acl_file"),
    }
    for conflict, applies in conflicts.items():
        if applies:
            text = f"go-auth cannot be translated beside {conflict} on the same listener"
            config.report.add("error", plugins[0].heading, text)
    return translate_go_auth(plugins[0])


def _sources(config: MosquittoConfig, listener: Scope, name: str) -> list[tuple[Scope, str]]:
    """Return the scopes and directives that give the listener a `password_file` or an `acl_file`."""
    security = config.security_of(listener)
    sources = [(security, name)] if name in security.directives else []
    return sources + config.plugins.sources(listener, name)


def _access_file(
    config: MosquittoConfig, listener: Scope, name: str, read: Callable[[str], object]
) -> str | None:
    sources = _sources(config, listener, name)
    paths = {_checked_file(scope, directive, read) for scope, directive in sources}
    if len(paths) > 1:
        scope, directive = sources[-1]
        scope.say("error", directive, f"a listener can have only one {name}; join the files")
    return next(iter(paths), None)


def _acl_file(config: MosquittoConfig, listener: Scope) -> str | None:
    rules: list[Rule] = []
    path = _access_file(config, listener, "acl_file", lambda path: rules.extend(read_rules(path)))
    for scope, name in _sources(config, listener, "acl_file"):
        if "check_retain_source" not in config.general.directives:  # mosquitto's default is true
            level, text = explain("check_retain_source")
            scope.say(level, name, f"{text}, as with check_retain_source false")
        for rule in rules:
            if rule.access in ("write", "readwrite"):
                scope.report.use_topic(scope.directives[name][-1], rule.topic_filter)
    return path


def _origins(listeners: list[Scope], tables: list[Table]) -> list[str]:
    """pybroker has one list for all WebSocket listeners."""
    origins = {
        listener: sorted({each.word for each in listener.all("websockets_origin")})
        for listener, table in zip(listeners, tables, strict=True)
        if table["address"].startswith("ws")
    }
    first = next(iter(origins.values()), [])
    if any(each != first for each in origins.values()):
        restricted = next(listener for listener in origins if origins[listener])
        restricted.say("error", "websockets_origin", "all WebSocket listeners must have the same origins")
    return first


def _names_users(tls: Table) -> bool:
    return "user_name" in tls or tls.get("psk_user_name") == "identity"


def _report_unverified_names(acls: dict[Scope, str | None], tables: list[Table]) -> None:
    """mosquitto believes any user name on a listener without passwords, even that of another's user."""
    verifies = [
        {"password_file", "sql"} & each["auth"].keys() or _names_users(each.get("tls", {})) for each in tables
    ]
    for listener, is_verified in zip(acls, verifies, strict=True):
        if any(verifies) and not is_verified and acls[listener]:
            text = "nothing verifies user names here, so the ACL treats these clients as anonymous"
            listener.say("warning", "listener", text)


def _http(config: MosquittoConfig) -> Table:
    """mosquitto's API only reads. The admin API gives full control, so it gets a token."""
    if not config.http_listeners:
        return {}
    listener, *others = config.http_listeners
    for each in others:
        each.say("warning", "protocol", "left out, because pybroker has one HTTP listener")
    if config.is_served:  # a generated token would change at each reload, and nobody could read it
        text = "left out; for pybroker's dashboard, set PYBROKER_HTTP_LISTEN and PYBROKER_HTTP_TOKEN"
        listener.say("warning", "protocol", text)
        return {}
    text = "pybroker serves its own dashboard and API here; sign in with the generated http.token"
    listener.say("warning", "protocol", text)
    host, port = _host_and_port(listener, "", names_interface=False)
    if listener.text("certfile") or listener.text("keyfile"):
        listener.say("warning", "certfile", "the dashboard is on loopback without TLS; see http.listen")
        host = "127.0.0.1"
    address = _url("http", listener, host, port)
    return {"listen": address, "token": secrets.token_hex(24)}


def _checked_file(scope: Scope, name: str, read: Callable[[str], object]) -> str | None:
    """A missing file is only a warning, because the broker does not start without it."""
    path = scope.path(name)
    if path and os.access(path, os.R_OK):
        try:
            read(path)
        except ConfigError as error:
            scope.say("error", name, str(error))
    return path


def _listener(config: MosquittoConfig, listener: Scope, password_file: str | None) -> Table:
    security = config.security_of(listener)
    has_logins = bool(password_file) or config.plugins.may_check_logins(listener)
    tls = _tls(listener, security)
    is_implicit = listener.heading.name == "default listener"
    allows_anonymous = security.flag("allow_anonymous")
    if (own_choice := listener.flag("listener_allow_anonymous")) is not None:
        allows_anonymous = own_choice
    anonymous = "everywhere" if allows_anonymous else "never"
    is_protected = has_logins or not PROTECTING.isdisjoint(listener.directives)
    if is_implicit and allows_anonymous is None and not is_protected:
        anonymous = "loopback"
    if tls.get("psk_user_name") == "identity":  # then mosquitto admits nobody without a key
        anonymous = "never"
        password_file = None
    if anonymous == "never" and not has_logins and not _names_users(tls):
        if "client_certificates" in tls:  # pybroker would admit every holder of a certificate
            listener.say("error", "require_certificate", "needs use_identity_as_username or a password_file")
        else:
            listener.say("warning", "listener", "admits nobody without allow_anonymous or a password_file")
    address = _address(listener, bool(tls), "localhost" if is_implicit else "")
    auth = {
        "anonymous": anonymous,
        "password_file": password_file,
        "user_name_as_client_id": listener.flag("use_username_as_clientid") or None,
    }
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
        port, _, host = listener.report.read_words(listener.heading, 2).partition(" ")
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


def _tls(listener: Scope, security: Scope) -> Table:
    tls: Table = {"certificate": listener.path("certfile"), "key": listener.path("keyfile")}
    has_certificate = any(tls.values())
    requires_certificate = listener.flag("require_certificate")
    name_directive = next(iter([name for name in NAME_SOURCES if listener.flag(name)]), "")
    uses_identity = bool(name_directive)
    psk = _psk(listener, security, uses_identity)
    if not (has_certificate or psk or requires_certificate or uses_identity):
        return {}
    if not all(tls.values()) and (has_certificate or requires_certificate or not psk):
        listener.say("error", "listener", "TLS needs both certfile and keyfile")
    tls["ciphers"] = listener.text("ciphers") or CIPHERS
    tls["minimum_version"] = listener.choice("tls_version", TLS_VERSIONS)
    if tls["minimum_version"] == "1.1":
        text = "this listener accepts TLS 1.1 and weak signatures, but not TLS 1.0"
        listener.say("warning", "tls_version", text)
    if requires_certificate:
        tls["client_certificates"] = "required"
        tls["client_ca"] = _authorities(listener)
        tls["crl"] = listener.path("crlfile")
        tls["user_name"] = None if psk else NAME_SOURCES.get(name_directive)
        if not tls["client_ca"]:
            listener.say("error", "require_certificate", "needs cafile or capath")
        if psk and uses_identity:  # mosquitto refuses the holders of certificates
            listener.say(
                "error", "require_certificate", "cannot be combined with psk_hint and its identities"
            )
    elif has_certificate:  # mosquitto completes the certificate's chain from these
        tls["chain"] = _authorities(listener)
    if uses_identity and not (requires_certificate or psk):
        listener.say("error", name_directive, "needs require_certificate true or psk_hint")
    return without_empty(tls | psk)


def _authorities(listener: Scope) -> str | None:
    if listener.text("cafile") and listener.text("capath"):
        listener.say("warning", "capath", "only cafile is used; add these authorities to it")
    return listener.path("cafile") or listener.path("capath")


def _psk(listener: Scope, security: Scope, uses_identity: bool) -> Table:
    hint = listener.text("psk_hint")
    if hint is None:
        return {}
    path = _checked_file(security, "psk_file", read_keys)
    if path is None:
        listener.say("error", "psk_hint", "needs psk_file")
    if not supports_psk():
        listener.say(
            "warning", "psk_hint", "pre-shared keys need Python 3.13 or later; this one is not enough"
        )
    return {"psk_file": path, "psk_hint": hint, "psk_user_name": "identity" if uses_identity else "connect"}
