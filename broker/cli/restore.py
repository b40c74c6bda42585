"""Unpack a file from `pybroker backup` into a folder, ready to run.

It never replaces a file. The restored broker uses only files in that folder,
and has the same ports and bridges as the original, so stop that one first.

examples:
  pybroker restore mqtt.tar.gz /srv/mqtt
"""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path

from broker.operations.installation.files import AUTHORITY_KEY, start_command


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", help="the backup")
    parser.add_argument("folder", metavar="FOLDER", help="where to put its files; it is created if necessary")


def run(args: argparse.Namespace) -> int:
    from broker.operations.installation.restoring import restore_backup

    folder = Path(args.folder).expanduser()
    names, warnings = restore_backup(Path(args.file).expanduser(), folder)
    print(f"restored {', '.join(names)} in {folder}")
    for warning in warnings:
        print(f"warning: {warning}")
    print(
        "note: users, rules and bans are as in the backup; repeat later removals, or copy the newer files in"
    )
    print(
        "note: if another pybroker has a bridge to this one, run there: "
        "pybroker ctl differences BRIDGE --send-all"
    )
    if AUTHORITY_KEY in names:
        print(f"if the name or address has changed, run: pybroker init --renew {shlex.quote(str(folder))}")
    print(f"start the broker with: {start_command(folder)}")
    return 0
