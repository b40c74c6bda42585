"""Unpack a file from `pybroker backup` into a folder, ready to run.

It never replaces a file. The restored broker uses only files in that folder,
and has the same ports and bridges as the original, so stop that one first.

Users that the original has removed since the backup stay removed. If you have
moved its folder, name the new place with --replaces.

examples:
  pybroker restore mqtt.tar.gz /srv/mqtt
  pybroker restore mqtt.tar.gz /srv/mqtt --replaces /srv/mqtt.old
"""

from __future__ import annotations

import argparse
import shlex
from pathlib import Path

from broker.operations.installation.files import AUTHORITY_KEY, start_command


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", metavar="FILE", help="the backup")
    parser.add_argument("folder", metavar="FOLDER", help="where to put its files; it is created if necessary")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--replaces", metavar="OLD_FOLDER", help="where the newer file of users is; it is only read")
    add("--all-users", action="store_true", help="also restore removed users and replaced passwords")


def run(args: argparse.Namespace) -> int:
    from broker.operations.installation.restoring import restore_backup

    folder = Path(args.folder).expanduser()
    replaced = Path(args.replaces).expanduser() if args.replaces else None
    names, warnings = restore_backup(Path(args.file).expanduser(), folder, replaced, all_users=args.all_users)
    print(f"restored {', '.join(names)} in {folder}")
    for warning in warnings:
        print(f"warning: {warning}")
    print("note: repeat any later changes of rules, additions of users and uses of `ctl ban`")
    print(
        "note: a bridge to this broker from another product, or with MQTT 3.1.1, does not notice a restore. "
        "Send its retained values again; on a pybroker, run: pybroker ctl differences BRIDGE --send-all"
    )
    if AUTHORITY_KEY in names:
        print(f"if the name or address has changed, run: pybroker init --renew {shlex.quote(str(folder))}")
    print(f"start the broker with: {start_command(folder)}")
    return 0
