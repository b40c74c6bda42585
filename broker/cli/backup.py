"""Save the settings, users, rules, keys and store of a broker in one file.

The broker may be running. Give the same settings as to the broker; without any,
the broker.toml of this folder is used. The file holds secrets, and only its
owner can read it.

examples:
  pybroker backup mqtt.tar.gz
  pybroker backup -c /etc/pybroker/broker.toml /mnt/usb/mqtt.tar.gz
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

from broker.cli.options import add_config_options, load_config
from broker.config import CONFIG_VARIABLE
from broker.installation.files import SETTINGS


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="NEWFILE", help="the file to create")
    add_config_options(parser)


def run(args: argparse.Namespace) -> int:
    from broker.installation.archive import create_backup

    args.config = (
        args.config or os.environ.get(CONFIG_VARIABLE) or (SETTINGS if os.path.isfile(SETTINGS) else None)
    )
    target = Path(args.file).expanduser()
    summary = create_backup(load_config(args), args.config and os.path.expanduser(args.config), target)
    print(f"saved {', '.join(summary.names)} in {target} ({target.stat().st_size} bytes)")
    for note in summary.notes:
        print(f"note: {note}")
    return 0
