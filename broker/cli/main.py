"""Parse the command line, run a subcommand, and turn its errors into an exit status."""

from __future__ import annotations

import argparse
import importlib
import io
import os
import signal
import sys
from collections.abc import Sequence
from typing import Any, NoReturn

from broker.cli.log_format import ESCAPES
from broker.cli.options import add_config_options
from broker.config import VERSION
from broker.errors import BrokerError, ConfigError

COMMANDS = (
    "serve",
    "pub",
    "sub",
    "init",
    "check",
    "passwd",
    "ctl",
    "backup",
    "restore",
    "settings",
    "store",
    "cluster",
    "bq",
    "import-mosquitto",
)
CLIENTS = ("pub", "sub")  # their flags follow mosquitto's clients

EPILOG = """\
examples:
  pybroker                         serve local clients on port 1883
  pybroker -p 2883 -v              use another port, with a debug log
  pybroker pub -t hello -m world   publish a message
  pybroker sub -t '#' -v           print all messages
  pybroker init                    set up TLS, users and rules for a network
  pybroker -c broker.toml          read settings from a file
  pybroker --hook auth:Login       load the class Login from auth.py
  pybroker --http 9883             also serve the dashboard and metrics
  pybroker check broker.toml       validate a file without starting
  pybroker ctl user add ann        add a user to the running broker
  pybroker settings tls            list the TLS settings
  pybroker store --help            show the help of one command

exit status:
  0 success, 1 an address or the store cannot be used, 2 bad flags or settings
"""


class Parser(argparse.ArgumentParser):
    """An ArgumentParser with one-line errors and no abbreviated flags."""

    def __init__(self, **options: Any) -> None:
        super().__init__(allow_abbrev=False, formatter_class=argparse.RawDescriptionHelpFormatter, **options)

    def error(self, message: str) -> NoReturn:
        self.exit(2, f"pybroker: {message} (see {self.prog} --help)\n")


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse *argv*. The command defaults to `serve`, and its options may come before it."""
    parser = Parser(
        prog="pybroker",
        usage="pybroker [COMMAND] [options]",
        description="An MQTT 3.1.1 and 5.0 broker, with forwards to SQL, InfluxDB, Kafka and webhooks.",
        epilog=EPILOG,
    )
    commands = parser.add_subparsers(title="commands", metavar="COMMAND", prog="pybroker")
    _add_version(parser)

    words = list(argv)
    position = _skip_options(words, add_config_options(parser))
    if words[position : position + 1] == ["--"]:
        del words[position]
    word = words[position] if position < len(words) else "-"
    if word in ("-h", "--help"):
        for name in COMMANDS:
            _add_command(commands, name)
        return parser.parse_args([word])
    name = "serve" if word.startswith("-") else words.pop(position)
    if name not in COMMANDS:
        advice = "to read it, use --config" if os.path.isfile(name) else f"choose from {', '.join(COMMANDS)}"
        parser.error(f"unknown command {name!r}: {advice}")
    command = _add_command(commands, name)
    if name in CLIENTS:
        from broker.cli.mqtt_client import attach_values

        words = attach_values(words)
    return command.parse_args(words)


def _add_command(commands: argparse._SubParsersAction[Parser], name: str) -> Parser:
    """Import the module of a command, and return its parser."""
    module = importlib.import_module(f"broker.cli.{name.replace('-', '_')}")
    description, heading, examples = (module.__doc__ or "").partition("examples:")
    command = commands.add_parser(
        name,
        help=description.partition("\n")[0],
        description=description,
        epilog=heading + examples,
        add_help=name not in CLIENTS,
    )
    command.set_defaults(run=module.run)
    module.add_arguments(command)
    _add_version(command)
    return command


def _add_version(parser: Parser) -> None:
    parser.add_argument("--version", action="version", version=f"pybroker {VERSION}")


def _skip_options(words: list[str], options: list[argparse.Action]) -> int:
    """Return the position of the first word that is not one of *options* or its value."""
    takes_value = {flag: option.nargs != 0 for option in options for flag in option.option_strings}
    position = 0
    while position < len(words):
        word = words[position]
        flag = word.partition("=")[0] if word.startswith("--") else word[:2]
        if flag not in takes_value:
            break
        position += 2 if takes_value[flag] and word == flag else 1
    return position


def main(argv: Sequence[str] | None = None) -> int:
    """Run the `pybroker` command and return its exit status."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    args = parse_arguments(sys.argv[1:] if argv is None else argv)
    try:
        status: int = args.run(args)
        print(end="", flush=True)
        return status
    except BrokerError as error:
        print(f"pybroker: {str(error).translate(ESCAPES)}", file=sys.stderr)
        for note in getattr(error, "__notes__", ()):
            print(note.translate(ESCAPES), file=sys.stderr)
        return 2 if isinstance(error, ConfigError) else 1
    except BrokenPipeError:  # a reader such as `head` has exited; keep the final flush from failing too
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 0
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
