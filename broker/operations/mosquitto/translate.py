"""Turn a mosquitto configuration into settings that grant no more access than their source."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator

from broker.config import Config, from_table
from broker.config.schema import to_toml
from broker.errors import ConfigError, UnreadableFile
from broker.operations.mosquitto.bridges import translate_bridge
from broker.operations.mosquitto.daemon import translate_daemon
from broker.operations.mosquitto.dynamic_security import translate_dynamic_security
from broker.operations.mosquitto.general import translate_general
from broker.operations.mosquitto.listeners import translate_listeners
from broker.operations.mosquitto.parser import MosquittoConfig
from broker.operations.mosquitto.scope import Report, Table, without_empty

ADMIT_NOBODY = """\
# Because of the errors above, this configuration admits nobody. Fix them and import again.
[auth]
anonymous = "never"

# The incomplete translation, which may grant more access than its source:"""


def translate_file(path: str, folder: str) -> tuple[str, Report]:
    """Return the TOML text and the findings. Relative paths start at *folder*. Raise ConfigError."""
    config = MosquittoConfig(path, folder, is_served=False)
    report = config.report
    body = list(_toml_lines(_translate(config)))
    if report.has_errors:
        body = [ADMIT_NOBODY, *(f"# {line}".rstrip() for line in body)]
    header = [f"# {line}" for line in ("Written by pybroker import-mosquitto.", *report.lines())]
    text = "\n".join([*header, "", *body, ""])
    # ASCII survives redirection to a file, whatever the console's encoding.
    return re.sub(r"[^\n -~]", lambda found: f"\\U{ord(found[0]):08X}", text), report


def translate_for_serving(path: str, report: Callable[[str, str], None] | None) -> Table:
    """Return the settings, and call *report* with the level and text of each warning and note.

    After an error, raise ConfigError with a note for each error and warning. It is an UnreadableFile if this
    user may not read an included part, whose absence can be the cause of the other errors.
    """
    config = _read_for_serving(path)
    table = _translate(config)
    if config.report.has_errors:
        error = ConfigError(f"{path} cannot be served, because of errors in its directives")
        if denied := config.denied:
            error = UnreadableFile(f"{denied.filename}: cannot be read: {denied.strerror}")
        for line in config.report.lines("error", "warning"):
            error.add_note(line)
        raise error
    if report is not None:
        for level in ("warning", "note"):
            for line in config.report.lines(level):
                report(level, line)
    return table


def find_store(path: str) -> str:
    """Return the `store.path` of a served file, even if the file has errors. Raise ConfigError."""
    return str(translate_daemon(_read_for_serving(path))["store"]["path"])


def _read_for_serving(path: str) -> MosquittoConfig:
    try:
        folder = os.getcwd()
    except OSError:  # it has been deleted, so only absolute paths can work
        folder = os.curdir
    return MosquittoConfig(path, folder, is_served=True)


def _translate(config: MosquittoConfig) -> Table:
    report = config.report
    bridges = [translate_bridge(scope, config.general) for scope in config.bridges]
    parts = translate_listeners(config) | translate_general(config) | translate_daemon(config)
    parts |= translate_dynamic_security(config)
    parts["protocol"]["dollar_topics"] = sorted(report.dollar_prefixes)
    table = without_empty({**parts, "bridges": bridges})
    http_listeners = [] if config.is_served else config.http_listeners  # a served file leaves them out
    for scope in (config.general, *config.listeners, *http_listeners, *config.bridges):
        scope.report_untranslated()
    if not report.has_errors:
        try:
            from_table(Config, table, "cannot be translated")
        except ConfigError as error:
            report.add("error", config.general.heading, str(error))
    return table


def _toml_lines(table: Table, prefix: str = "") -> Iterator[str]:
    sections = []
    for key, value in table.items():
        name = prefix + key
        if isinstance(value, dict):
            sections += ["", f"[{name}]", *_toml_lines(value, f"{name}.")]
        elif isinstance(value, list) and isinstance(value[0], dict):
            for entry in value:
                sections += ["", f"[[{name}]]", *_toml_lines(entry, f"{name}.")]
        else:
            yield f"{key} = {to_toml(value)}"
    yield from sections
