"""Read mosquitto.conf and its included files, and assign each directive to its scope."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

from broker.errors import ConfigError
from broker.operations.mosquitto.directives import ALIASES, BRIDGE, LISTENER, PROTECTING, SECURITY
from broker.operations.mosquitto.plugins import Plugins, concerns_plugin
from broker.operations.mosquitto.scope import Directive, Report, Scope
from broker.runtime.text_files import decode_file

MAX_FILE_BYTES = 1 << 20


class MosquittoConfig:
    """The constructor raises ConfigError if the main file cannot be read.

    With *is_served*, the translation is repeated at each start, and the user cannot edit its result.
    """

    def __init__(self, path: str, folder: str, *, is_served: bool) -> None:
        self.is_served = is_served
        self.report = Report()
        self.denied: PermissionError | None = None  # why this user cannot read an included file or folder
        self._folder = folder
        self.general = self._new_scope(Directive(path, 1, "configuration", ""))
        self.listeners: list[Scope] = []
        self.bridges: list[Scope] = []
        self._default_listener = self._new_scope(Directive(path, 1, "default listener", ""))
        self.plugins = Plugins(self.general)
        self._per_listener = False
        self._has_security = False
        self._read(path, is_main=True)
        self._finish_default_listener()
        self.plugins.finish()
        self.http_listeners = [each for each in self.listeners if _serves_http_api(each)]
        self.listeners = [each for each in self.listeners if not _serves_http_api(each)]
        if not self.listeners:
            self.report.add("error", self.http_listeners[0].heading, "there is no listener for MQTT")
            self.listeners.append(self._default_listener)

    def security_of(self, listener: Scope) -> Scope:
        """Return the scope with the listener's password file, ACL file and anonymous access."""
        return listener if self._per_listener else self.general

    def _new_scope(self, heading: Directive) -> Scope:
        return Scope(heading, self.report, self._folder)

    def _read(self, path: str, is_main: bool) -> None:
        listener = self._default_listener  # as in mosquitto, a listener or bridge ends with its file
        bridge = None
        for directive in _read_directives(path, self.report):
            name = directive.name
            self._has_security |= name in SECURITY or name in ("plugin", "auth_plugin")
            if name == "include_dir":
                self._include(directive, is_main)
            elif name == "per_listener_settings":
                self._set_per_listener(directive)
            elif name == "listener":
                listener = self._new_scope(directive)
                self.listeners.append(listener)
            elif name == "connection":
                bridge = self._new_scope(directive)
                self.bridges.append(bridge)
            elif name in ("port", "bind_address"):
                self._default_listener.heading = directive
                self._default_listener.add(directive)
            elif concerns_plugin(name):
                self.plugins.add(directive, listener, self.security_of(listener))
            elif name in LISTENER:
                listener.add(directive)
            elif name in SECURITY:
                self.security_of(listener).add(directive)
            elif name not in BRIDGE:
                self.general.add(directive)
            elif bridge is None:
                self.report.add("error", directive, "must follow a connection line in the same file")
            else:
                bridge.add(directive)

    def _set_per_listener(self, directive: Directive) -> None:
        self.general.add(directive)
        value = bool(self.general.flag(directive.name))
        if self._has_security and value != self._per_listener:
            self.report.add("error", directive, "must come before all security settings")
        else:
            self._per_listener = value

    def _include(self, directive: Directive, is_main: bool) -> None:
        if not is_main:
            self.report.add("warning", directive, "mosquitto ignores this in an included file")
            return
        folder = os.path.join(self._folder, directive.value)
        try:
            names = [name for name in os.listdir(folder) if name.endswith(".conf") and name != ".conf"]
            for name in sorted(names, key=lambda name: [(letter.upper(), letter) for letter in name]):
                self._read(os.path.join(folder, name), is_main=False)
        except (OSError, ConfigError) as error:
            self.report.add("error", directive, str(error))
            cause = error.__cause__ or error
            if isinstance(cause, PermissionError):
                self.denied = cause

    def _finish_default_listener(self) -> None:
        default = self._default_listener
        if not self.listeners or default.heading.name in ("port", "bind_address"):
            self.listeners.insert(0, default)
            return
        for directive in self.plugins.uses_by(default):
            self.report.add("error", directive, "belongs to no listener; move it below a listener line")
        for name, directives in default.directives.items():
            for directive in directives:
                is_off = directive.first_word in ("false", "0")
                level = "error" if name in PROTECTING and not is_off else "warning"
                self.report.add(level, directive, "belongs to no listener; move it below a listener line")


def _serves_http_api(listener: Scope) -> bool:
    return [each.first_word for each in listener.directives.get("protocol", ())][-1:] == ["http_api"]


def _read_directives(path: str, report: Report) -> Iterator[Directive]:
    text = _read_leniently(path)
    for number, raw in enumerate(text.split("\n" if "\n" in text else "\r"), 1):
        line = raw.lstrip("\ufeff").strip(" \t\r\x1a")
        if not line.strip() or line.startswith("#"):
            continue
        name, *rest = line.split(maxsplit=1)
        name = name.partition("=")[0]  # keeps the secret in `password=secret` out of the report
        directive = Directive(path, number, ALIASES.get(name, name), "".join(rest))
        if re.search(r"[\0-\x08\x0a-\x1f\udc80-\udcff]", line):
            report.add("error", directive, "the line is not UTF-8 text")
        elif not rest or line[len(name)] == "=":
            report.add("error", directive, "expected a name, a space and a value")
        else:
            yield directive


def _read_leniently(path: str) -> str:
    """Return the file's text. Comments may be in any 8-bit encoding."""
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    if len(data) > MAX_FILE_BYTES:
        raise ConfigError(f"{path}: too large for a mosquitto configuration (over 1 MiB)")
    return decode_file(data, path, "surrogateescape")
