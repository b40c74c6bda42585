"""The error for a missing optional library."""

from __future__ import annotations

from broker.errors import ConfigError


def missing_extra(extra: str, setting: str) -> ConfigError:
    advice = f"run pip install '.[{extra}]' in the pybroker source folder"
    return ConfigError(f"cable.{setting} needs the {extra} extra: {advice}")
