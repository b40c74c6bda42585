"""Back up, restore or resize a cluster, or import a store into one.

Give each command the settings of a node. Except for a backup, stop all nodes
first. A command shows its progress on standard error, and can be repeated if
it is interrupted.

examples:
  pybroker cluster backup backups/monday -c broker.toml
  pybroker cluster restore backups/monday -c broker.toml
  pybroker cluster resize -c broker.toml
  pybroker cluster import broker.db -c broker.toml
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING

from broker.cli.log_format import ESCAPES
from broker.cli.options import add_config_options, load_config
from broker.config import Config
from broker.config.paths import resolve_path
from broker.errors import ConfigError

if TYPE_CHECKING:
    from broker.cluster.tools.progress import Progress


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = {"backup": back_up, "restore": restore, "resize": resize, "import": import_store}
    # One parser for all, so that the configuration flags may stand anywhere.
    parser.add_argument("command", choices=commands, help="see below")
    parser.add_argument("path", metavar="PATH", nargs="?", type=resolve_path, help="a folder or a store file")
    parser.add_argument("--dry-run", action="store_true", help="for import: check, but write nothing")
    parser.add_argument(
        "--allow-loss", action="store_true", help="for import: skip what a cluster cannot hold"
    )
    add_config_options(parser)
    parser.add_argument_group(
        "commands", "\n".join(f"{name:8} {each.__doc__}" for name, each in commands.items())
    )
    parser.set_defaults(commands=commands)


def run(args: argparse.Namespace) -> int:
    if (args.command == "resize") != (args.path is None):
        needs = "takes no PATH" if args.path else "needs a PATH"
        raise ConfigError(f"cluster {args.command} {needs} (see pybroker cluster --help)")
    if args.command != "import" and (args.dry_run or args.allow_loss):
        raise ConfigError("only cluster import takes --dry-run and --allow-loss")
    config = load_config(args)
    if not config.cluster.enabled:
        raise ConfigError('give the settings of a node, with cluster.engine = "nats", as in -c broker.toml')
    from broker.cluster.tools.progress import Progress  # the daemon does not need the tools

    progress = Progress(lambda line: print(line.translate(ESCAPES), file=sys.stderr, flush=True))
    print(asyncio.run(args.commands[args.command](args, config, progress)))
    return 0


async def back_up(args: argparse.Namespace, config: Config, progress: Progress) -> str:
    """save the cluster's data in the new folder PATH"""
    from broker.cluster.tools.backup import back_up

    return await back_up(config.cluster, Path(args.path), progress)


async def restore(args: argparse.Namespace, config: Config, progress: Progress) -> str:
    """create a cluster from the backup in PATH"""
    from broker.cluster.tools.restore import restore

    return await restore(config.cluster, Path(args.path), progress)


async def resize(args: argparse.Namespace, config: Config, progress: Progress) -> str:
    """apply cluster.replicas and cluster.log_bytes to the stored data"""
    from broker.cluster.tools.resize import resize

    return await resize(config.cluster, progress)


async def import_store(args: argparse.Namespace, config: Config, progress: Progress) -> str:
    """create a cluster from the store file PATH, which is not changed"""
    from broker.cluster.tools.store_import import import_store

    return await import_store(config, args.path, progress, args.allow_loss, args.dry_run)
