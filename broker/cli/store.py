"""Inspect, back up, compact or repair a store file.

Exits with status 1 if the file is damaged or unusable, or if data was lost.

examples:
  pybroker store verify broker.db
  pybroker store dump broker.db > broker.jsonl
  pybroker store backup broker.db copy.db
  pybroker store salvage broker.db repaired.db
"""

from __future__ import annotations

import argparse
import os
import sys

from broker.config.paths import resolve_path
from broker.store import repair


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(title="commands", required=True, metavar="|".join(ACTIONS))
    for name, action in ACTIONS.items():
        command = commands.add_parser(name, help=action.__doc__, description=action.__doc__)
        command.set_defaults(action=action)
        command.add_argument("file", metavar="FILE", type=resolve_path, help="the store file")
        if action in (salvage, backup):
            command.add_argument("new", metavar="NEWFILE", type=resolve_path, help="the file to create")


def run(args: argparse.Namespace) -> int:
    status: int = args.action(args)
    return status


def verify(args: argparse.Namespace) -> int:
    """Summarize FILE and report damage. The broker may be running."""
    report = repair.verify(args.file)
    print(*report.facts, *(f"damaged: {problem}" for problem in report.problems), sep="\n")
    print("damage was found" if report.problems else "no damage was found")
    return 1 if report.problems else 0


def dump(args: argparse.Namespace) -> int:
    """Print the contents of FILE as JSON Lines. The broker may be running."""
    for line in repair.dump(args.file):
        print(line)
    return 0


def compact(args: argparse.Namespace) -> int:
    """Shrink FILE by releasing unused space, also on a full disk. Stop the broker first."""
    before, after = repair.compact(args.file)
    print(f"{before} bytes before, {after} after")
    return 0


def salvage(args: argparse.Namespace) -> int:
    """Copy everything readable to NEWFILE, leaving FILE unchanged."""
    old = args.file
    report = repair.salvage(old, args.new)
    copied = [f"{table}: {rows} rows copied" for table, rows in report.copied.items()]
    print(*copied, *report.notes, *(f"lost: {loss}" for loss in report.lost), sep="\n")
    print(f"to use {args.new}: move {old}, {old}-wal and {old}-shm away, then rename it to {old}")
    return 1 if report.lost else 0


def backup(args: argparse.Namespace) -> int:
    """Write a consistent copy of FILE to NEWFILE. The broker may be running."""
    from broker.cli.backup import flush_broker
    from broker.config.paths import SOCKET_SUFFIX

    notes = []
    if os.path.exists(args.file + SOCKET_SUFFIX):
        notes = flush_broker(f"unix:{args.file}{SOCKET_SUFFIX}")
    elif os.path.exists(f"{args.file}-wal"):
        notes = ["if a broker is using this store, the copy can lack the last ten seconds of retained values"]
    size = repair.backup(args.file, args.new)
    print(f"{size} bytes written to {args.new}")
    for note in notes:
        print(f"note: {note}", file=sys.stderr)
    return 0


ACTIONS = {"verify": verify, "dump": dump, "compact": compact, "salvage": salvage, "backup": backup}
