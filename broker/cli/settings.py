"""List the settings with their defaults and descriptions.

The output is a TOML file in which every setting is commented out.

examples:
  pybroker settings tls
  pybroker settings timeout
  pybroker settings > broker.toml
"""

from __future__ import annotations

import argparse
import posixpath
import re
import textwrap

from broker.config.reference import describe
from broker.errors import ConfigError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "text", metavar="TEXT", nargs="?", default="", help="part of a key (default: list all)"
    )


def run(args: argparse.Namespace) -> int:
    blocks = []
    for group in describe():
        entries = [entry for entry in group.entries if args.text.lower() in entry.key]
        if entries and group.header:
            # An active [[header]] would add an empty table to the list.
            header = f"# {group.header}" if group.header.startswith("[[") else group.header
            blocks.append(f"{header}\n{_comment(group.description)}")
        for entry in entries:
            assignment = f"# {entry.key.rpartition('.')[2]} = {entry.default or '(required)'}"
            description = "Advanced. " * entry.is_advanced + entry.description
            blocks.append(
                "\n".join((_comment(description), _comment(f"Allowed: {entry.allowed}"), assignment))
            )
    if not blocks:
        raise ConfigError(f"no setting has {args.text!r} in its name; `pybroker settings` lists them all")
    print(*blocks, sep="\n\n")
    return 0


def _comment(markdown: str) -> str:
    text = re.sub(
        r"\[[^\]]*\]\(([^)]*)\)", lambda link: posixpath.normpath(f"docs/reference/{link[1]}"), markdown
    )
    return textwrap.fill(text, 79, initial_indent="## ", subsequent_indent="## ", break_on_hyphens=False)
