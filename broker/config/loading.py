"""Builds a Config from a file, variables and flags."""

from __future__ import annotations

import difflib
import os
import tomllib
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from broker.config.root import Config, every_setting, sections
from broker.config.schema import (
    BadSetting,
    settings_of,
)
from broker.errors import ConfigError

PREFIX = "PYBROKER_"
CONFIG_VARIABLE = "PYBROKER_CONFIG"  # names the file, and is no setting


def load(
    path: str | os.PathLike[str] | None = None,
    environ: Mapping[str, str] | None = None,
    sets: Iterable[str] = (),
    listen: Iterable[str] = (),
) -> Config:
    """The settings that hold: flags over environment over file over defaults.

    *path* is a TOML file, or None for the one that `PYBROKER_CONFIG` names, if any. *environ*
    defaults to the process's. *sets* are texts `section.key=value`; *listen* replaces the addresses.
    Raises ConfigError, which names the key and its source, for anything unknown or not allowed.
    """
    environ = os.environ if environ is None else environ
    path = path or environ.get(CONFIG_VARIABLE)
    given = _from_file(os.fspath(path)) if path else {}
    given |= _from_environ(environ)
    given |= _from_sets(sets)
    if addresses := tuple(listen):
        given["listen"] = Given(addresses, "--listen")
    return _build(given)


class Given(NamedTuple):
    """A value that someone set, and where."""

    value: Any
    source: str


def _from_file(path: str) -> dict[str, Given]:
    try:
        with open(path, "rb") as file:
            document = tomllib.load(file)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from None
    except ValueError as error:  # bad TOML, or bytes that are no UTF-8
        raise ConfigError(f"{path}: {error}") from None
    given: dict[str, Given] = {}
    for name, value in document.items():
        if name not in sections():
            given[_known(name, path)] = Given(value, path)
        elif isinstance(value, dict):
            given |= {_known(f"{name}.{key}", path): Given(item, path) for key, item in value.items()}
        else:
            raise ConfigError(f"{path}: {name} is a section: write [{name}] and its keys below it")
    return given


def _from_environ(environ: Mapping[str, str]) -> dict[str, Given]:
    variables = {PREFIX + key.replace(".", "_").upper(): setting for key, setting in every_setting().items()}
    given = {}
    for name, text in environ.items():
        if not name.startswith(PREFIX) or name == CONFIG_VARIABLE:
            continue
        if name not in variables:
            raise ConfigError(f"{name}: no such variable; the nearest is {_nearest(name, variables)}")
        given[variables[name].key] = Given(variables[name].parse(text), name)
    return given


def _from_sets(sets: Iterable[str]) -> dict[str, Given]:
    given = {}
    for text in sets:
        key, equals, value = text.partition("=")
        if not equals:
            raise ConfigError(f"--set {text}: write it as section.key=value")
        key = _known(key.strip(), "--set")
        given[key] = Given(every_setting()[key].parse(value.strip()), "--set")
    return given


def _build(given: dict[str, Given]) -> Config:
    try:
        made = {name: section(**_picked(section, given)) for name, section in sections().items()}
        return Config(**_picked(Config, given) | made)
    except BadSetting as error:
        source = given[error.key].source if error.key in given else "default"
        raise BadSetting(error.key, error.value, error.allowed, source) from None


def _picked(section: Any, given: dict[str, Given]) -> dict[str, Any]:
    settings = settings_of(section).items()
    return {name: given[setting.key].value for name, setting in settings if setting.key in given}


def _known(key: str, source: str) -> str:
    if key in every_setting():
        return key
    if key in sections():
        raise ConfigError(f"{source}: {key} is a section: write {key}.key=value")
    nearest = _nearest(key, every_setting()) if "." in key else _nearest(key, [*every_setting(), *sections()])
    raise ConfigError(f"{source}: {key} is no setting; the nearest is {nearest}")


def _nearest(name: str, names: Collection[str]) -> str:
    """The right name in another section before one that is spelled alike."""
    elsewhere = [known for known in names if known.rpartition(".")[2] == name.rpartition(".")[2]]
    return (elsewhere or difflib.get_close_matches(name, names, 1, cutoff=0.0))[0]
