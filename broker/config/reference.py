"""Describe the settings, using the docstrings in their definitions.

`python -m broker.config.reference docs/reference/configuration.md` regenerates the reference in the manual.
"""

from __future__ import annotations

import argparse
import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING
from itertools import pairwise
from math import inf
from pathlib import Path
from typing import NamedTuple

from broker.config.root import Config
from broker.config.schema import AUTO, Between, Section, Setting, settings_of, to_toml

MARKER = (
    "<!-- Generated from here on by: python -m broker.config.reference docs/reference/configuration.md -->"
)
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
# Settings for tuning, and for compatibility with unusual clients.
ADVANCED_SETTINGS = re.compile(
    r"""uvloop | transport\..* | websocket\.(require_subprotocol|maximum_header_size)
    | limits\.(.*_available|.*_3x|.*_timeout|.*alias.*|.*outbound.*|.*takeover.*|receive_maximum
        |maximum_(client_id_bytes|topic_.*|user_properties|filters)|zero_length_client_id)
    | capacity\.(hook_timeout|fast_lane|stay_awake|wakeup_interval|sweep_interval)
    | protocol\.(?!anonymous|takeover|sys_format).*
    | auth\.(failure_delay|hash_threads|jwt\.leeway|http\.(timeout|cache_time))
    | tls\.(ciphers|handshake_timeout|psk_hint) | store\.(fsync_for|import_.*)
    | cluster\.(lease|.*_interval|join_timeout)
    | cable\.(.*_ttl|restore_hold|ping_interval|pong_timeout|rpc_(timeout|concurrency|queue_size))
    | queues\.(cursor_interval|transient_retention|reject_delay) | dedup\.maximum_producers
    | message_log\.(fsync_interval|segment_.*|maximum_.*)""",
    re.VERBOSE,
)


class SettingEntry(NamedTuple):
    """The documentation of one setting."""

    key: str
    default: str  # in TOML syntax; empty if the setting is required
    allowed: str
    description: str

    @property
    def is_advanced(self) -> bool:
        return bool(ADVANCED_SETTINGS.fullmatch(self.key))


class Group(NamedTuple):
    """The documentation of one section."""

    header: str  # "[name]", "[[name]]", or "" for the top level
    description: str
    entries: list[SettingEntry]

    @property
    def anchor(self) -> str:
        return self.header.strip("[]").replace(".", "") or "top-level"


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
    with_unit = setting.unit.format(setting.default) if setting.unit and not setting.has_auto else None
    return to_toml(with_unit or setting.default)


def _allowed(setting: Setting) -> str:
    if not isinstance(setting.rule, Between):
        return setting.allowed().removeprefix("one of ")
    low, high = setting.rule
    span = f"{low} or more" if high == inf else f"{low} to {high}"
    if setting.has_auto:
        span = f"{to_toml(AUTO)}, or {span}"
    return f"{span} {setting.unit.name}" if setting.unit else span


def regenerate(document: str) -> str:
    """Return *document* with everything after MARKER replaced by the current reference."""
    groups = list(describe())
    introduction = (
        "Most installations need only these. The sections after this one describe every setting. Those "
        "marked *advanced* are for tuning and for unusual clients, and rarely need a change."
    )
    lines = [document.partition(MARKER)[0] + MARKER, "", "### Common settings", "", introduction, ""]
    for group in groups:
        links = [
            f"[`{entry.key}`](#{group.anchor})" for entry in group.entries if entry.key in COMMON_SETTINGS
        ]
        if links:
            lines.append(f"- {', '.join(links)}")
    for group in groups:
        lines += ["", f"### {group.header or 'Top level'}"]
        if group.description:
            lines += ["", group.description]
        lines += _table([entry for entry in group.entries if not entry.is_advanced], "Setting")
        lines += _table([entry for entry in group.entries if entry.is_advanced], "Advanced setting")
    return "\n".join(lines) + "\n"


def _table(entries: list[SettingEntry], heading: str) -> Iterator[str]:
    if entries:
        yield from ("", f"| {heading} | Default | Allowed | Description |", "| --- | --- | --- | --- |")
    for entry in entries:
        default = f"`{entry.default}`" if entry.default else "required"
        cells = (f"`{entry.key}`", default, entry.allowed.replace('"', "`"), entry.description)
        yield "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def main() -> None:
    parser = argparse.ArgumentParser(description="Regenerate the settings reference in a Markdown file.")
    parser.add_argument("file", type=Path)
    path = parser.parse_args().file
    path.write_text(regenerate(path.read_text(encoding="utf-8")), encoding="utf-8", newline="\n")


if __name__ == "__main__":
    main()
