"""Validate a configuration without starting the broker.

Prints who may connect to each listener, what they may do, the store and every
changed setting, and warns about unsafe ones. It loads hooks, passwords and
certificates and checks addresses and paths, so run it as the broker's user.
It runs the queries of auth.sql and looks at the tables of forwards, but writes
nothing and calls no webhook.
It reads the version of each NATS server of a cluster that may have replicas.
The exit status is 2 if logins would fail, unless the database is merely down.
It is safe to run beside a running broker, also one of the previous release.

examples:
  pybroker check broker.toml
  pybroker check /etc/mosquitto/mosquitto.conf
  pybroker check --set limits.maximum_packet_size=10MB
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
from collections.abc import Iterator

from broker import Broker
from broker.cli import privileges
from broker.cli.audit import describe_bridges, describe_permissions, log_warnings
from broker.cli.banner import (
    cable_logins,
    describe_front_ends,
    describe_http,
    describe_listener,
    describe_store,
)
from broker.cli.options import add_config_options, describe_unused_settings, load_config, requires_log_file
from broker.cli.preflight import check_environment, check_import
from broker.cli.serve import create_broker, loop_factory
from broker.config import Config, changed_settings, every_setting
from broker.config.paths import IN_MEMORY
from broker.config.schema import PATH
from broker.config.urls import sqlite_path
from broker.errors import ConfigError, Unavailable
from broker.mqtt.listener_tls import warn_about_unused_tls
from broker.mqtt.listeners import Listeners
from broker.operations.access_checks import check_access, find_lockouts
from broker.operations.certificate_watch import CertificateWatch, read_certificates
from broker.operations.installation.locations import default_store_path
from broker.runtime.diagnostics import quote

DESCRIBED_TABLES = ("listeners", "bridges", "forwards")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", nargs="?", help="the same as --config FILE")
    add_config_options(parser)


def run(args: argparse.Namespace) -> int:
    if args.file and args.config:
        raise ConfigError(f"give one configuration file, not both {args.config} and {args.file}")
    args.config = args.file or args.config
    config = load_config(args, prints_notes=True)
    if not args.log_level:  # the settings' level is meant for the daemon
        logging.root.setLevel(min(logging.root.level, logging.WARNING))
    is_log_required = requires_log_file(args)
    privileges.change_user(config.user)
    with asyncio.Runner(loop_factory=loop_factory(config)) as runner:
        broker = runner.run(create_broker(config))
    problems = check_environment(config, is_log_required=is_log_required)
    check_access(broker._core, broker._core.config)
    warn_about_unused_tls(config)
    log_warnings(broker, args.config)
    certificates = broker._service(CertificateWatch)
    certificates.use(read_certificates(config))
    listeners = [describe_listener(each.address, broker, each) for each in config.listener_settings]
    for line in listeners:
        print("would listen on", line)
    for line in (*describe_front_ends(config.addresses, config), *describe_permissions(broker)):
        print(line)
    if any(each.auth.brings_rights for each in config.listener_settings):
        print("a client is refused if neither its login, nor an ACL file, nor a hook gives it any topic")
    for line in describe_bridges(config):
        print(line)
    problems += [each.text for each in certificates.problems()]
    if _admits_nobody(config, listeners):
        problems.append("nobody can connect")
    if (
        config.http.listen
        and broker._core.access.has_logins
        and not (config.http.token or config.http.read_token)
    ):
        problems.append("the dashboard and the admin API are closed until http.token is set")
    lockouts = find_lockouts(broker._core)
    problems += lockouts
    status = 2 if lockouts or certificates.refuses_clients() else 0
    if any(each.auth.sql.url for each in config.listener_settings):
        from broker.auth.sql.database import OUTAGE

        failures = asyncio.run(_check_logins(broker._service(Listeners)))
        problems += failures
        if any(OUTAGE not in each for each in failures):
            status = 2
    if config.forwards:
        problems += _check_forwards(broker)
    if config.cluster.enabled and config.cluster.replicas > 1:
        from broker.cluster.server_versions import inspect_servers

        problems += inspect_servers(config.cluster)
    if config.http.listen:
        print(describe_http(config.http.listen, broker))
    print(describe_store(config))
    problems += check_import(config)
    if changes := list(_describe_changes(config)):
        print("settings that differ from pybroker's defaults:", *changes, sep="\n")
    subject = "the configuration"
    if unused := describe_unused_settings(args, "pybroker check"):
        subject = "the configuration without a file"
        problems.append(unused)
    print(f"{subject} is valid" + (f", but {', and '.join(problems)}" if problems else ""))
    return status


def _describe_changes(config: Config) -> Iterator[str]:
    for key, value in changed_settings(config).items():
        setting = every_setting()[key]
        if key in DESCRIBED_TABLES or (key == "store.path" and value == default_store_path()):
            continue
        if setting.resolver is PATH and isinstance(value, str) and value not in ("", IN_MEMORY):
            value = os.path.abspath(value)
        yield f"set: {key} = {setting.format(value)}"


def _admits_nobody(config: Config, listeners: list[str]) -> bool:
    """*listeners* has the description of each address. Cable clients have logins of their own."""
    if cable_logins(config) or (config.cable.enabled and config.cable.anonymous):
        return False
    pairs = zip(config.addresses, listeners, strict=True)
    return all(line.startswith(f"{url} for nobody") for url, line in pairs)


async def _check_logins(listeners: Listeners) -> list[str]:
    try:
        problems, _ = await listeners.review()
    finally:
        await listeners.stop()
    return problems


def _check_forwards(broker: Broker) -> list[str]:
    """Describe each forward, and return what keeps any from working now. A broker would start anyway."""
    from broker.forwards.service import ForwardService
    from broker.forwards.status import describe_doubts, describe_settings

    problems = []
    for destination in broker._service(ForwardService).destinations.values():
        name = destination.forward.name
        print(f"forward {name} sends {quote(destination.forward.topic)} to {destination}")
        for topic_filter in destination.forward.exclude:
            print(f"  except {quote(topic_filter)}")
        for note in describe_settings(destination.forward):
            print(f"  {note}")
        try:
            for note in destination.inspect():
                print(f"  {note}")
        except Unavailable as error:
            problems.append(f"the forward {name} would keep its messages: {error}")
        problems += describe_doubts(destination)
        if broker.config.cluster.enabled and sqlite_path(destination.forward.to):
            problems.append(
                f"the forward {name} writes to a SQLite file, so each node gets only a part of the rows; "
                "use a database server in a cluster"
            )
    return problems
