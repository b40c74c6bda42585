"""Translate what concerns the process: its store, its log and its user."""

from __future__ import annotations

import os
import re
from pathlib import Path

from broker.config.paths import IN_MEMORY
from broker.operations.mosquitto.parser import MosquittoConfig
from broker.operations.mosquitto.scope import Scope, Table

DEFAULT_USER = "mosquitto"
DEFAULT_DATABASE = "mosquitto.db"
FLASH_ADVICE = (
    "pybroker syncs a stored message to disk before it acknowledges the message; "
    "to spare an SD card, set store.delay_retained (PYBROKER_STORE_DELAY_RETAINED='#')"
)
LOG_TYPES = {
    "debug": {"all", "debug"},
    "info": {"information", "notice", "subscribe", "unsubscribe", "websockets", "internal"},
    "warning": {"warning"},
    "error": {"error", "none"},
}
LOG_DESTINATIONS = {
    "stdout": ("note", "pybroker logs to standard error"),
    "none": ("note", "pybroker still logs errors to standard error"),
    "syslog": ("warning", "pybroker logs to standard error, which systemd passes on to syslog"),
    "topic": ("warning", "pybroker does not publish its log; see log.file and `pybroker ctl trace`"),
}


def translate_daemon(config: MosquittoConfig) -> Table:
    log = _log(config.general)
    store = _store(config, log["file"])
    return {"user": _user(config, store.get("import_from"), log["file"]), "store": store, "log": log}


def _store(config: MosquittoConfig, log_file: str | None) -> Table:
    general = config.general
    is_persistent = general.flag("persistence")
    heading = general.directives.get("persistence", [general.heading._replace(name="persistence")])[-1]
    # mosquitto saves nothing by default, but it has no bans to lose. Only root can write to root's store.
    if is_persistent is None and not config.is_served and _user(config, log_file) in (None, "root"):
        text = f'not set, but pybroker saves sessions, messages and bans unless store.path is "{IN_MEMORY}"'
        general.report.add("note", heading, text)
        return {}
    if not is_persistent:
        text = "off, so a restart also ends bans and readmits their users; set store.path to keep them"
        general.report.add("note" if config.is_served else "warning", heading, text)
        return {"path": IN_MEMORY}
    location = general.path("persistence_location")
    name = general.text("persistence_file") or DEFAULT_DATABASE
    source = os.path.normpath(f"{location}/{name}" if location else os.path.join(general.folder, name))
    if os.path.exists(source):
        text = f"the first start imports {source}; stop mosquitto before that, and give a trial its own store"
        general.say("note", "persistence", text)
    general.say("note", "persistence", FLASH_ADVICE)
    folder, name = os.path.split(source)
    local_ids = {scope.heading.word: scope.text("local_clientid") for scope in config.bridges}
    return {
        "path": os.path.join(folder, "pybroker.db" if name == DEFAULT_DATABASE else f"pybroker-{name}"),
        "on_failure": "memory",
        "import_from": source,
        "import_bridges": [
            f"{re.sub(r'[^A-Za-z0-9_.-]', '_', name)}={each}" for name, each in local_ids.items() if each
        ],
    }


def _log(general: Scope) -> Table:
    types: set[str] = set()
    for directive in general.all("log_type"):
        word = general.report.read_words(directive)
        if word == "none":
            types.clear()
        types.add(word)
        if not any(word in names for names in LOG_TYPES.values()):
            general.report.add("warning", directive, "unknown log type")
        elif word in LOG_TYPES["debug"]:
            general.report.add(
                "note", directive, "logging every packet (log.packets) makes the broker slower"
            )
    file, is_silent = _log_destinations(general)
    if is_silent:
        types = {"none"}
    return {
        "level": next((level for level, names in LOG_TYPES.items() if names & types), None),
        "file": file,
        "subscriptions": bool(types & {"all", "subscribe", "unsubscribe"}) or None,
        "packets": bool(types & LOG_TYPES["debug"]) or None,
    }


def _log_destinations(general: Scope) -> tuple[str | None, bool]:
    """Return the log file, and whether there is no destination at all."""
    file = None
    is_silent = False
    for directive in general.all("log_dest"):
        kind, *rest = directive.value.split(maxsplit=1)
        is_silent = kind == "none"
        if is_silent:
            file = None
        if kind == "file" and rest:
            file = general.resolve(rest[0])
            if not os.path.isdir(os.path.dirname(file)):
                general.report.add("warning", directive, f"the folder of {file} is missing")
        elif kind != "stderr":
            level, text = LOG_DESTINATIONS.get(kind, ("warning", "pybroker logs to standard error instead"))
            general.report.add(level, directive, text)
    return file, is_silent


def _user(config: MosquittoConfig, *written_files: str | None) -> str | None:
    """Without a `user` line, mosquitto's own account is chosen if mosquitto has evidently been using it."""
    general = config.general
    if directive := general.last("user"):
        return directive.word
    if any(_owner(os.path.dirname(file)) == DEFAULT_USER for file in written_files if file):
        return DEFAULT_USER
    level = "note" if config.is_served else "warning"  # a daemon that stays root has its own warning
    general.say(
        level, "user", "unlike mosquitto, pybroker stays root if root starts it; set user to avoid that"
    )
    return None


def _owner(path: str) -> str | None:
    try:
        return Path(path).owner()
    except (OSError, KeyError, NotImplementedError):
        return None
