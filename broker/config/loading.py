"""Build a Config from a file, environment variables and flags."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import MISSING
from typing import Any, NamedTuple, TypeVar

from broker.config.file import parse_toml, read_toml
from broker.config.forward import OWN_CODE
from broker.config.paths import resolve_path
from broker.config.root import Config, every_setting, sections
from broker.config.schema import BadSetting, Section, Setting, key_prefix, settings_below, settings_of
from broker.errors import ConfigError

_log = logging.getLogger("broker.config")

PREFIX = "PYBROKER_"
CONFIG_VARIABLE = "PYBROKER_CONFIG"

# Variables that are not settings: our own, and those that Kubernetes sets for a Service named pybroker*.
_OTHER_VARIABLE = (
    r"PYBROKER_(CONFIG=|COMPILE=|DEFAULT_(LISTEN|CONFIG)=|ADDRESS_FILE=|LOGIN_(USER|PASSWORD|PASSWORD_FILE)="
    r"|(\w+_)?(SERVICE_(HOST=|PORT)|PORT_\d+_(TCP|UDP|SCTP)|PORT=\w+://))"
)
# Names that people try because other servers use them.
_SYNONYMS = {
    **dict.fromkeys(("port", "host", "hostname", "bind", "bind_address", "address", "listener"), "listen"),
    "allow_anonymous": "protocol.anonymous",
    "persistence": "store.path",
    "certfile": "tls.certificate",
    "keyfile": "tls.key",
    "crlfile": "tls.crl",
    "cafile": "tls.client_ca",
}

SectionT = TypeVar("SectionT", bound=Section)


class Given(NamedTuple):
    """A value, the file, variable or flag that supplied it, and the folder its paths are relative to."""

    value: Any
    source: str
    folder: str = ""


def load(
    path: str | os.PathLike[str] | None = None,
    environ: Mapping[str, str] | None = None,
    sets: Iterable[str] = (),
    listen: Iterable[str] = (),
) -> Config:
    """Return the effective settings. Flags override variables, which override the file.

    *path* is a TOML file and defaults to `PYBROKER_CONFIG`. *environ* defaults to `os.environ`.
    *sets* holds `section.key=value` strings. *listen*, if not empty, replaces the listen addresses.
    Raises ConfigError, which names the setting and its source.
    """
    environ = os.environ if environ is None else environ
    path = path or environ.get(CONFIG_VARIABLE)
    given = _from_file(os.fspath(path)) if path else {}
    return _build_with_flags(given | _from_environ(environ, given), sets, listen)


def load_table(
    table: Mapping[str, Any],
    source: str,
    environ: Mapping[str, str],
    sets: Iterable[str],
    listen: Iterable[str],
) -> Config:
    """Like `load`, for the translation of the mosquitto.conf *source*."""
    given = _read_table(Config, table, source, "", "")
    overrides = _from_environ(environ, given) | _from_sets(sets)
    if "limits.outbound_receive_maximum" in overrides:  # a chosen window replaces the one that is implied
        given.pop("limits.default_receive_maximum", None)
    return _build_with_flags(given | overrides, (), listen)


def from_text(
    text: str, source: str, folder: str = "", sets: Iterable[str] = (), listen: Iterable[str] = ()
) -> Config:
    """Like `load`, for TOML text and without the environment. *source* appears in errors."""
    return _build_with_flags(_read_table(Config, parse_toml(text, source), source, folder, ""), sets, listen)


def _build_with_flags(given: dict[str, Given], sets: Iterable[str], listen: Iterable[str]) -> Config:
    given |= _from_sets(sets)
    if addresses := tuple(listen):
        given["listen"] = Given(addresses, "--listen")
    return _build(Config, "", given, "default")


def from_table(
    section: type[SectionT], table: Mapping[str, Any], source: str, folder: str = "", prefix: str = ""
) -> SectionT:
    """Build *section* from a parsed TOML table. *source* and *prefix* appear in errors."""
    return _build(section, prefix, _read_table(section, table, source, folder, prefix), source)


def variable_name(key: str) -> str:
    """Return the environment variable for a setting."""
    return PREFIX + key.replace(".", "_").upper()


def is_stream(path: str) -> bool:
    """Return True if settings at *path* can be read only once, and belong to no folder."""
    return not os.path.isfile(path) or path.startswith(("/dev/stdin", "/dev/fd/"))


def _from_file(path: str) -> dict[str, Given]:
    try:
        path = resolve_path(path)
    except ValueError as error:
        raise ConfigError(f"configuration file {path!r} must be {error}") from None
    folder = "" if is_stream(path) else os.path.realpath(os.path.dirname(path))
    return _read_table(Config, read_toml(path), path, folder, "")


def _read_table(
    section: type[Section], table: Mapping[str, Any], source: str, folder: str, prefix: str
) -> dict[str, Given]:
    settings = settings_below(section, prefix)
    given = {}
    for key, value in _flatten(table, prefix, settings, source):
        if key in given:
            raise ConfigError(f"{source}: {key} is set twice")
        given[key] = Given(settings[key].convert(value), source, folder)
    return given


def _flatten(
    table: Mapping[str, Any], prefix: str, keys: Collection[str], source: str
) -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        key = prefix + _normalize_key(name)
        if key in keys:
            yield key, value
        elif not _is_section(key, keys):
            raise _unknown_key(key, keys, source)
        elif isinstance(value, Mapping):
            yield from _flatten(value, f"{key}.", keys, source)
        else:
            raise ConfigError(f"{source}: {key} is a section: write [{key}] and its keys below it")


def _from_environ(environ: Mapping[str, str], from_file: Mapping[str, Given]) -> dict[str, Given]:
    variables = {variable_name(key): setting for key, setting in every_setting().items()}
    given = {}
    for name, text in environ.items():
        setting = variables.get(name)
        if setting is None:
            if name.startswith(PREFIX) and text and not re.match(_OTHER_VARIABLE, f"{name}={text}"):
                _report_unknown_variable(name)
        elif text.strip():
            given[setting.key] = Given(setting.parse(text), name)
        elif _cleared_by_empty_variable(setting):
            if from_file[setting.key].value if setting.key in from_file else setting.default:
                _log.warning("%s is empty, which clears %s", name, setting.key)
            given[setting.key] = Given(setting.parse(""), name)
    return given


def _cleared_by_empty_variable(setting: Setting) -> bool:
    """Return True if "" is a value of *setting*. Otherwise an empty variable counts as unset."""
    if setting.key.startswith(("hooks", "auth.", "acl.", "tls.crl")):
        return False  # an unfilled template must not switch access control off
    try:
        setting.accept(setting.parse(""))
    except BadSetting:
        return False
    return True


def _report_unknown_variable(name: str) -> None:
    """Raise ConfigError for a misspelled setting. Only warn about a variable with some other purpose."""
    import difflib

    word = name.removeprefix(PREFIX).lower()
    nearest = _nearest(word, every_setting())
    if (
        nearest.endswith(f".{word}")
        or word.startswith(tuple(f"{section}_" for section in sections()))
        or difflib.get_close_matches(word, [nearest], cutoff=0.8)
    ):
        raise ConfigError(f"unknown variable {name}; did you mean {variable_name(nearest)}?")
    advice = f"; did you mean {variable_name(nearest)}?" if word in _SYNONYMS else ""
    _log.warning("ignoring unknown variable %s%s", name, advice)


def _from_sets(sets: Iterable[str]) -> dict[str, Given]:
    settings = every_setting()
    given = {}
    for text in sets:
        name, equals, value = text.partition("=")
        key = _normalize_key(name)
        if not equals or not key:
            raise ConfigError(f"--set {text}: write it as section.key=value")
        if _is_section(key, settings):
            raise ConfigError(f"--set: {key} is a section: write {key}.key=value")
        if key not in settings:
            raise _unknown_key(key, settings, "--set")
        given[key] = Given(settings[key].parse(value.strip()), "--set")
    return given


def _build(section: type[SectionT], prefix: str, given: Mapping[str, Given], source: str) -> SectionT:
    """Construct *section* from the values below *prefix*. Errors about absent values name *source*."""
    arguments: dict[str, Any] = {}
    for name, setting in settings_of(section).items():
        key = prefix + name
        if setting.default is None:
            if _is_section(key, given):  # the keys that it leaves out come from the top-level section
                inherited = {prefix + each: given[each] for each in given if each.startswith(f"{name}.")}
                arguments[name] = _build(setting.type, f"{key}.", {**inherited, **given}, source)
        elif issubclass(setting.type, Section):
            arguments[name] = _build(setting.type, f"{key}.", given, source)
        elif key in given and setting.table:
            arguments[name] = tuple(_build_tables(setting.table, key, given))
        elif key in given:
            arguments[name] = _accept(setting, key, given[key])
        elif setting.default is MISSING:
            raise ConfigError(f"{source}: {key} is required")
    try:
        return section(**arguments)
    except BadSetting as error:
        key = prefix + error.key.removeprefix(key_prefix(section))
        source = given[key].source if key in given else source
        raise BadSetting(key, error.value, error.allowed, source) from None


def _build_tables(section: type[SectionT], key: str, given: Mapping[str, Given]) -> Iterator[SectionT]:
    tables, source, folder = given[key]
    if not isinstance(tables, list) or not all(isinstance(table, Mapping) for table in tables):
        raise ConfigError(f"{source}: {key} must be a list of tables: write [[{key}]] above each")
    for index, table in enumerate(tables):
        prefix = f"{key}[{index}]."
        yield _build(
            section, prefix, {**given, **_read_table(section, table, source, folder, prefix)}, source
        )


def _accept(setting: Setting, key: str, given: Given) -> Any:
    try:
        return setting.accept(given.value, given.folder)
    except BadSetting as error:
        raise BadSetting(key, error.value, error.allowed, given.source) from None


def _normalize_key(name: str) -> str:
    return name.strip().lower().replace("-", "_")


def _is_section(name: str, keys: Collection[str]) -> bool:
    return any(key.startswith(f"{name}.") for key in keys)


def _unknown_key(key: str, keys: Collection[str], source: str) -> ConfigError:
    key = repr(key[:200])[1:-1]
    nearest = _nearest(key, keys if "." in key else [*keys, *sections()])
    advice = " In a file, it goes above the first [section]." if "." in key and "." not in nearest else ""
    if key.startswith("forwards"):
        advice = f" For upserts or conditions on values, {OWN_CODE}."
    if "]." in key:
        advice = _advise_on_misplaced_key(key, nearest) + advice
    return ConfigError(f"{source}: unknown setting {key}; did you mean {nearest}?{advice}")


def _advise_on_misplaced_key(key: str, nearest: str) -> str:
    """Name the right place of a setting that was appended to a table such as [[listeners]]."""
    leaf = key.rpartition(".")[2]
    setting = _nearest(leaf, every_setting())
    section, _, name = setting.rpartition(".")
    if name != leaf or nearest.endswith(f".{leaf}"):
        return ""
    place = f"to [{section}]" if section else "above the first [section]"
    return f" To set {setting}, move the line {place}."


def _nearest(name: str, keys: Collection[str]) -> str:
    """Suggest a key: a synonym, the same name in another section, or the closest spelling."""
    import difflib

    leaf = name.rpartition(".")[2]
    if name == "auth.allow_anonymous":
        return "auth.anonymous"
    if _SYNONYMS.get(leaf, "") in keys:
        return _SYNONYMS[leaf]
    same_leaf = [key for key in keys if key.rpartition(".")[2] == leaf]
    return difflib.get_close_matches(name, same_leaf or keys, 1, cutoff=0.0)[0]
