"""Set up a broker for a local network, with TLS, a user and access rules.

Writes broker.toml and the files that it names: a private certificate authority,
a certificate for this machine's names and addresses, a password file and an ACL
file. It never replaces a file. It needs the extra `auth`.

examples:
  pybroker init
  pybroker init /srv/mqtt --host mqtt.example.org --user hub
  pybroker init --renew --host 192.168.1.40
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import secrets
import shlex
from pathlib import Path

from broker.auth.hashes import GENERATED_ITERATIONS, generate_password, hash_pbkdf2
from broker.auth.password_file import check_user_name
from broker.config import load
from broker.config.http import DEFAULT_HTTP_PORT
from broker.config.limits import SMALL_CLIENT_WINDOW
from broker.errors import BrokerError, ConfigError
from broker.operations.installation.files import (
    AUTHORITY,
    AUTHORITY_KEY,
    PUBLIC_MODE,
    SECRET_MODE,
    SETTINGS,
    STORE,
    NewFiles,
    start_command,
    store_files,
)
from broker.runtime.text_files import edit_file
from broker.store.database import check_format
from broker.store.repair.snapshot import open_read_only
from broker.transport.address import DEFAULT_PORTS
from broker.transport.base import host_port

CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")
SETTINGS_TEMPLATE = """\
# Run with `pybroker -c {name}`, and apply changes with `pybroker ctl reload`.
# `pybroker settings` lists all settings.
listen = ["tls://*:{port}"]

[tls]
certificate = "server.pem"   # renew it with `pybroker init --renew`
key = "server.key"

[auth]
password_file = "passwords"

[acl]
file = "rules.acl"

[limits]
# Small clients fail if they are sent more at once. Raise it for a consumer that acknowledges in batches.
default_receive_maximum = {window}

[store]
path = "{store}"

# The dashboard and the admin API. The token gives full control.
[http]
listen = "https://*:{http_port}"
token = "{token}"
"""
RULES_TEMPLATE = """\
# Whatever these rules do not grant is denied. `pybroker ctl rules` changes them while the broker runs.

user {user}
topic readwrite #
topic read $SYS/#
topic readwrite $queue/#
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "folder",
        metavar="FOLDER",
        nargs="?",
        default=os.curdir,
        help="where to put the files (default: here)",
    )
    add("--host", metavar="NAME", action="append", default=[], help="another name or address; repeatable")
    add("--user", metavar="NAME", default="admin", help="the first user (default: %(default)s)")
    add("--port", type=port_number, default=DEFAULT_PORTS["tls"], help="for MQTT (default: %(default)s)")
    add("--http", metavar="PORT", type=port_number, default=DEFAULT_HTTP_PORT, help="(default: %(default)s)")
    add("--renew", action="store_true", help="only replace the server certificate; devices need no change")


def port_number(text: str) -> int:
    if not text.isdecimal() or not 0 < int(text) <= 65535:
        raise argparse.ArgumentTypeError(f"expected a port from 1 to 65535, got {text!r}")
    return int(text)


def run(args: argparse.Namespace) -> int:
    from broker.operations.installation.hosts import normalize_host, own_hosts

    folder = Path(args.folder).expanduser()
    hosts = list(dict.fromkeys([*map(normalize_host, args.host), *own_hosts()]))
    if args.renew:
        _renew(folder, hosts)
    else:
        _create(folder, hosts, args)
    return 0


def _create(folder: Path, hosts: list[str], args: argparse.Namespace) -> None:
    from broker.operations.installation.authority import create_authority, create_server, end_of

    check_user_name(args.user)
    if args.port == args.http:
        raise ConfigError("--port and --http must differ")
    password = generate_password()
    token = secrets.token_hex(24)
    authority = create_authority()
    server = create_server(authority, hosts)
    settings = SETTINGS_TEMPLATE.format(
        name=SETTINGS,
        port=args.port,
        http_port=args.http,
        token=token,
        store=STORE,
        window=SMALL_CLIENT_WINDOW,
    )
    contents = {
        AUTHORITY: (authority.certificate, PUBLIC_MODE),
        AUTHORITY_KEY: (authority.key, SECRET_MODE),
        "server.pem": (server.certificate, PUBLIC_MODE),
        "server.key": (server.key, SECRET_MODE),
        "passwords": (
            f"{args.user}:{hash_pbkdf2(password.encode(), GENERATED_ITERATIONS)}\n".encode(),
            SECRET_MODE,
        ),
        "rules.acl": (RULES_TEMPLATE.format(user=args.user).encode(), SECRET_MODE),
        SETTINGS: (settings.encode(), SECRET_MODE),
    }
    with NewFiles(folder) as files:
        files.check_free(contents, "choose another folder, or renew the certificate with --renew")
        has_store = _is_store(folder / STORE)
        if not has_store:
            files.check_free(store_files(STORE), "choose another folder")
        for name, (data, mode) in contents.items():
            files.write(name, data, mode)
    if has_store:
        print(f"note: the broker will continue with the sessions and messages in {folder / STORE}")
    host = next(each for each in hosts if not each.startswith("*"))
    connect = ["-h", host, "-p", str(args.port), "--cafile", AUTHORITY, "-u", args.user, "-P", password]
    print(
        f"created {', '.join(contents)} in {folder.absolute()}",
        f"the certificate is valid until {end_of(server.certificate)} for {', '.join(hosts)}",
        "",
        "Start the broker:",
        f"  {start_command(folder)}",
        f"Copy {AUTHORITY} to another machine, and connect from there. The password is shown only now:",
        f"  pybroker pub {shlex.join(connect)} -t hello -m world",
        f"Open the dashboard, and sign in with the token from {SETTINGS}:",
        f"  https://{host_port(host, args.http)}/",
        f"  {token}",
        "A browser warns about the certificate; accept it for this address only.",
        f"If you import {AUTHORITY} into a browser or system instead, anyone with {AUTHORITY_KEY}",
        "can pose as any website to it. That key is in this folder and in its backups.",
        sep="\n",
    )


def _is_store(path: Path) -> bool:
    """Return True if the folder has its own store already, as the data folder of a container may."""
    try:
        with open_read_only(str(path)) as database:
            check_format(database, str(path))
    except BrokerError:
        return False
    return not path.is_symlink()


def _renew(folder: Path, hosts: list[str]) -> None:
    """Keep the key, so that one file changes, and keep the earlier names."""
    from broker.operations.installation.authority import Pair, create_server, end_of, hosts_of

    if not (folder / SETTINGS).exists():
        raise ConfigError(f"{folder} has no {SETTINGS}; name the folder that `pybroker init` has set up")
    with contextlib.chdir(folder):  # a file in the working directory is never the one to replace
        tls = load(SETTINGS, environ={}).tls
    if not (tls.certificate and tls.key):
        raise ConfigError(f"{folder / SETTINGS} has no tls.certificate and tls.key to renew")
    try:
        authority = Pair((folder / AUTHORITY).read_bytes(), (folder / AUTHORITY_KEY).read_bytes())
        if os.path.exists(tls.certificate):
            hosts = list(dict.fromkeys([*hosts_of(Path(tls.certificate).read_bytes(), authority), *hosts]))
        certificate = create_server(authority, hosts, Path(tls.key).read_bytes()).certificate
        # The file may also hold the key or a chain.
        edit_file(tls.certificate, lambda old: CERTIFICATE.sub(certificate.strip(), old, 1) or certificate)
    except OSError as error:
        raise BrokerError(f"cannot renew the certificate: {error.filename}: {error.strerror}") from None
    print(f"{tls.certificate} is now valid until {end_of(certificate)} for {', '.join(hosts)}")
    print("a running broker applies this at `pybroker ctl reload` or SIGHUP")
