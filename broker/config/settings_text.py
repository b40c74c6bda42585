"""Writes a Config as a TOML file, including its secrets."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import MISSING

from broker.config.root import Config
from broker.config.schema import Default, Section, settings_of, to_toml


def format_settings(config: Config) -> str:
    """Return the settings that differ from the defaults."""
    lines = list(_format_section(config, "", is_override=False))
    if config.listen == Config().listen and config.listeners:  # it is not the default beside them
        lines.insert(0, f"listen = {to_toml(config.listen)}")
    return "".join(f"{line}\n" for line in lines)


def _format_section(section: Section, prefix: str, is_override: bool) -> Iterator[str]:
    """A listener's section is an override. It inherits what it leaves out, so all its values are written."""
    nested: list[str] = []
    for name, setting in settings_of(type(section)).items():
        value = getattr(section, name)
        if isinstance(value, Section):
            lines = list(_format_section(value, f"{prefix}{name}.", is_override or setting.default is None))
            nested += ["", f"[{prefix}{name}]", *lines] if lines else []
        elif setting.table:
            for table in value:
                nested += ["", f"[[{prefix}{name}]]", *_format_section(table, f"{prefix}{name}.", False)]
        elif value is not None and not isinstance(value, Default):
            default = setting.default
            if is_override or default is MISSING or value != default or isinstance(default, Default):
                yield f"{name} = {to_toml(value)}"
    yield from nested
