"""Describe the settings, using the docstrings in their definitions.

`python -m broker.config.reference docs/configuration.md` regenerates the reference in the manual.
"""

from __future__ import annotations

import argparse
import ast
import inspect
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import NamedTuple

from broker.config.root import Config
from broker.config.schema import Between, Section, Setting, settings_of, to_toml

MARKER = "<!-- Generated from here on by: python -m broker.config.reference docs/configuration.md -->"
COMMON_SETTINGS = (
    "listen",
    "hooks",
    "auth.password_file",
    "auth.anonymous",
    "acl.file",
    "tls.certificate",
    "tls.key",
    "store.path",
    "store.fsync",
    "http.listen",
    "http.token",
    "log.level",
    "log.file",
    "message_log.path",
    "limits.maximum_packet_size",
    "limits.session_expiry_interval",
    "limits.maximum_queued_bytes",
    "limits.queue_full",
    "limits.queue_qos_0",
    "capacity.maximum_bytes",
)


class SettingEntry(NamedTuple):
    """The documentation of one setting."""

    key: str
    default: str  # in TOML syntax; empty if the setting is required
    allowed: str
    description: str


class Group(NamedTuple):
    """The documentation of one section."""

    header: str  # "[name]", "[[name]]", or "" for the top level
    description: str
    entries: list[SettingEntry]


def describe(section: type[Section] = Config, header: str = "") -> Iterator[Group]:
    """Yield the documentation of *section*, then of each section inside it."""
    prefix = header and header.strip("[]") + "."
    descriptions = _field_docstrings(section)
    entries = []
    children: list[Group] = []
    for name, setting in settings_of(section).items():
        key = prefix + name
        if setting.table:
            children += describe(setting.table, f"[[{key}]]")
        elif setting.default is None:
            continue  # it repeats a top-level section
        elif issubclass(setting.type, Section):
            children += describe(setting.type, f"[{key}]")
        else:
            entries.append(
                SettingEntry(key, _default(setting), _allowed(setting), descriptions.get(name, ""))
            )
    yield Group(header, inspect.cleandoc(section.__doc__ or "") if header else "", entries)
    yield from children


def _field_docstrings(section: type) -> dict[str, str]:
    try:
        source = inspect.getsource(section)
    except OSError:  # installed without source files
        return {}
    definition = ast.parse(textwrap.dedent(source)).body[0]
    found = {}
    for pair in pairwise(ast.iter_child_nodes(definition)):
        match pair:
            case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(text))):
                found[name] = " ".join(text.split())
    return found


def _default(setting: Setting) -> str:
    if setting.default is MISSING:
        return ""
    with_unit = setting.unit.format(setting.default) if setting.unit else None
    return to_toml(with_unit or setting.default)


def _allowed(setting: Setting) -> str:
    if not isinstance(setting.rule, Between):
        return setting.allowed().removeprefix("one of ")
    low, high = setting.rule
    span = f"{low} or more" if high == inf else f"{low} to {high}"
    return f"{span} {setting.unit.name}" if setting.unit else span


def regenerate(document: str) -> str:
    """Return *document* with everything after MARKER replaced by the current reference."""
    groups = list(describe())
    entries = {entry.key: entry for group in groups for entry in group.entries}
    introduction = "The sections after this one list every setting, including these."
    common = Group("Common settings", introduction, [entries[key] for key in COMMON_SETTINGS])
    lines = [document.partition(MARKER)[0] + MARKER]
    for group in (common, *groups):
        lines += ["", f"### {group.header or 'Top level'}"]
        if group.description:
            lines += ["", group.description]
        if group.entries:
            lines += ["", "| Setting | Default | Allowed | Description |", "| --- | --- | --- | --- |"]
        for entry in group.entries:
            default = f"`{entry.default}`" if entry.default else "required"
            cells = (f"`{entry.key}`", default, entry.allowed.replace('"', "`"), entry.description)
            lines.append("| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |")
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description="Regenerate the settings reference in a Markdown file.")
    parser.add_argument("file", type=Path)
    path = parser.parse_args().file
    path.write_text(regenerate(path.read_text(encoding="utf-8")), encoding="utf-8", newline="\n")


if __name__ == "__main__":
    main()
