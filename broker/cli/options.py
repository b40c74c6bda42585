"""The flags that select a configuration, shared by the commands that need one."""

from __future__ import annotations

import argparse
import logging
import os
import sys
from dataclasses import replace
from typing import get_args

from broker.cli import first_login, log_format
from broker.config import Config, from_table
from broker.config.loading import CONFIG_VARIABLE
from broker.config.log import Format, Level
from broker.config.schema import BadSetting
from broker.errors import ConfigError
from broker.operations.installation import locations

DEFAULT_LISTEN = "PYBROKER_DEFAULT_LISTEN"  # set by an image, which must not override its user's addresses

# Each flag --NAME is short for --set NAME.enabled=true.
FRONT_ENDS = {
    "cable": "serve Action Cable on the WebSocket listeners",
    "channels": "serve JSON channels on the WebSocket listeners",
}


class SettingsArgument:
    """The `type` of `-c`, which warns when a later file replaces an earlier one.

    A parser and its subparsers share one, because each parses into a namespace of its own.
    """

    def __init__(self) -> None:
        self._previous = ""

    def __call__(self, path: str) -> str:
        if self._previous and not locations.is_same_file(self._previous, path):
            text = f"{self._previous} is ignored, because only the last -c counts"
            print(f"pybroker: warning: {text}", file=sys.stderr)
        self._previous = path
        return path


def add_config_options(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    """Add the flags that `load_config` reads, and return them."""
    default = Config()
    add = parser.add_argument_group("configuration").add_argument
    return [
        add(
            "-c",
            "--config",
            metavar="FILE",
            type=SettingsArgument(),
            help=f"TOML file or mosquitto.conf (default: ${CONFIG_VARIABLE}, if set)",
        ),
        add(
            "--listen",
            metavar="ADDRESS",
            action="append",
            default=[],
            help="HOST:PORT, a tcp://, tls://, ws:// or wss:// URL, or unix:PATH; repeatable "
            f"(default: {default.listen[0]})",
        ),
        add(
            "-p",
            "--port",
            metavar="PORT",
            dest="listen",
            action="append",
            type=_loopback_address,
            help="short for --listen tcp://127.0.0.1:PORT",
        ),
        add(
            "--http",
            metavar="ADDRESS",
            dest="sets",
            action="append",
            default=[],
            type="http.listen={}".format,
            help="serve the dashboard, metrics and admin API on this port, HOST:PORT or URL",
        ),
        add(
            "--set",
            metavar="KEY=VALUE",
            dest="sets",
            action="append",
            default=[],
            help="change a setting, as listed by `pybroker settings`; repeatable",
        ),
        add(
            "--hook",
            metavar="MODULE:CLASS",
            dest="hooks",
            action="append",
            default=[],
            help="add a hook from a module or a .py file; repeatable",
        ),
        *(
            add(f"--{name}", dest="sets", action="append_const", const=f"{name}.enabled=true", help=text)
            for name, text in FRONT_ENDS.items()
        ),
        add(
            "--log-format",
            type=str.lower,
            choices=get_args(Format),
            help=f"format of the log on standard error (default: {default.log.format})",
        ),
        add(
            "--log-level",
            type=str.lower,
            choices=get_args(Level),
            help=f"lowest severity to log (default: {default.log.level})",
        ),
        add(
            "-v",
            "--verbose",
            dest="log_level",
            action="store_const",
            const="debug",
            help="log at debug level",
        ),
    ]


def _loopback_address(port: str) -> str:
    if not port.isdecimal() or int(port) > 65535:
        raise argparse.ArgumentTypeError(f"expected a port from 0 to 65535, got {port!r}")
    return f"tcp://127.0.0.1:{int(port)}"


def load_config(args: argparse.Namespace, *, prints_notes: bool = False) -> Config:
    """Return the daemon's settings, and set up logging and the import path for them. Raises ConfigError."""
    # Warnings about the settings are held back until the log format is known.
    logger = logging.getLogger("broker.config")
    warnings: list[logging.LogRecord] = []

    def hold(record: logging.LogRecord) -> bool:
        warnings.append(record)
        return False

    def report(level: str, text: str) -> None:
        if level == "warning":
            logger.warning("%s", text)
        elif prints_notes:
            print(text)

    logger.addFilter(hold)
    try:
        config = read_settings(args, report)
    finally:
        logger.removeFilter(hold)
    log_format.configure(config.log.level, config.log.format)
    for record in warnings:
        logger.handle(record)
    if config.code_references:
        _extend_import_path(config, locations.absolute_settings(locations.named_settings(args.config)))
    return config


def read_settings(args: argparse.Namespace, report: locations.Reporter | None = None) -> Config:
    """Return the settings from the file, the variables and the flags. Raise ConfigError."""
    config = locations.load_settings(args.config, assignments(args), args.listen, report)
    return complete_settings(config, args.hooks)


def assignments(args: argparse.Namespace) -> list[str]:
    """Return the flags that set one setting, as `KEY=VALUE`."""
    flags = {"log.format": args.log_format, "log.level": args.log_level}
    return [*args.sets, *(f"{key}={value}" for key, value in flags.items() if value)]


def complete_settings(config: Config, hooks: list[str]) -> Config:
    """Add the daemon's defaults and the hooks of `--hook`. Raise ConfigError."""
    # An address that was given is another object, even if it equals the default.
    if config.listen is Config().listen and (address := os.environ.get(DEFAULT_LISTEN)):
        config = replace(config, listen=from_table(Config, {"listen": address}, DEFAULT_LISTEN).listen)
    config = first_login.with_password_file(config, os.environ)
    if not config.addresses:
        raise ConfigError("listen is empty: the daemon needs an address, such as --listen 127.0.0.1:1883")
    return with_hooks(locations.with_store(config, locations.default_store_path()), hooks)


def with_hooks(config: Config, hooks: list[str]) -> Config:
    """Add the hooks of `--hook`. Raise ConfigError."""
    try:
        return replace(config, hooks=tuple(dict.fromkeys((*config.hooks, *hooks))))
    except BadSetting as error:
        raise BadSetting(error.key, error.value, error.allowed, "--hook") from None


def requires_log_file(args: argparse.Namespace) -> bool:
    """Return False for the log of a mosquitto.conf, because mosquitto serves even if it cannot open that.

    Call this before a change of user, which can make the settings unreadable.
    """
    path = locations.named_settings(args.config)
    return not (path and locations.is_mosquitto_settings(path)) or locations.is_overridden(
        "log.file", args.sets
    )


def describe_unused_settings(args: argparse.Namespace, command: str) -> str | None:
    """A daemon reads only settings that are named, because a stray file could open ports and run hooks."""
    file = locations.nearby_settings(args.config)
    return file and f"the {file} of this folder was not read; to use it, run `{command} -c {file}`"


def _extend_import_path(config: Config, settings_file: str | None) -> None:
    folders = locations.import_folders(config, settings_file, os.getcwd())
    if sys.path[:1] == [os.getcwd()] != folders[:1]:  # `python -m broker` has put it before the others
        del sys.path[0]
    sys.path += [folder for folder in folders if folder not in sys.path]
