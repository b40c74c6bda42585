"""Where a daemon with given settings has its files. Every command takes these rules from here."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable
from dataclasses import replace

from broker.config import Config, load
from broker.config.file import is_mosquitto_file
from broker.config.loading import CONFIG_VARIABLE, is_stream, load_table, variable_name
from broker.config.paths import IN_MEMORY, SOCKET_SUFFIX
from broker.operations.installation.files import SETTINGS, STORE
from broker.runtime import system

# Those of deploy/pybroker.service. Only the service itself gets STATE_DIRECTORY.
SERVICE_FOLDER = "/var/lib/pybroker"
SERVICE_SETTINGS = "/etc/pybroker/broker.toml"
DEFAULT_CONFIG = "PYBROKER_DEFAULT_CONFIG"  # set by an image, whose data folder may have settings
STORELESS_SOCKET = "ctl"
RUNTIME_SOCKET = "/run/pybroker-{user}/ctl"  # for a daemon that has left root, and with it its state folder

Reporter = Callable[[str, str], None]  # takes "warning" or "note", and the text


def named_settings(argument: str | None) -> str | None:
    """Return the settings that the user has named, with `-c` or with the variable, or else an image's."""
    default = os.environ.get(DEFAULT_CONFIG, "")
    return argument or os.environ.get(CONFIG_VARIABLE) or (default if os.path.lexists(default) else None)


def nearby_settings(argument: str | None) -> str | None:
    """Return the settings file of the working directory, unless the user has named settings."""
    return SETTINGS if not named_settings(argument) and os.path.isfile(SETTINGS) else None


def absolute_settings(path: str | None) -> str | None:
    """Return a path of the settings that holds in any folder, or None if they are not in a file."""
    path = os.path.expanduser(path or "")
    if not path or (os.path.exists(path) and is_stream(path)):
        return None
    return os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))


def load_settings(
    path: str | None, sets: Iterable[str], listen: Iterable[str], report: Reporter | None = None
) -> Config:
    """Return the settings from a file, the variables and the flags. Raise ConfigError.

    A mosquitto.conf is translated, and *report* is called for each of its warnings and notes.
    """
    environ = dict(os.environ)
    if not environ.get("PYBROKER_LISTEN", "").strip():  # only an embedded broker can do without listeners
        environ.pop("PYBROKER_LISTEN", None)
    path = named_settings(path)
    if path and is_mosquitto_settings(path):
        from broker.operations.mosquitto.translate import translate_for_serving

        return load_table(
            translate_for_serving(os.path.expanduser(path), report), path, environ, sets, listen
        )
    return load(path, environ, sets, listen)


def is_mosquitto_settings(path: str) -> bool:
    path = os.path.expanduser(path)
    return not is_stream(path) and is_mosquitto_file(path)


def is_overridden(key: str, sets: Iterable[str]) -> bool:
    """Return True if a flag or a variable gives this setting."""
    flags = (each.partition("=")[0].strip() for each in sets)
    return key in flags or bool(os.environ.get(variable_name(key)))


def is_same_file(first: str | None, second: str | None) -> bool:
    return bool(first and second and os.path.realpath(first) == os.path.realpath(second))


def state_folders() -> list[str]:
    """Return the state folder of a daemon that this user starts, and then that of the service."""
    own = system.state_folder(os.environ)
    return [own] if own == SERVICE_FOLDER or os.environ.get("STATE_DIRECTORY") else [own, SERVICE_FOLDER]


def default_store_path() -> str:
    """Return the file that the daemon uses when `store.path` is empty."""
    return os.path.join(state_folders()[0], STORE)


def store_file(config: Config) -> str | None:
    """Return the store's file, if the settings name one."""
    return None if config.store.path in ("", IN_MEMORY) else config.store.path


def with_store(config: Config, default: str) -> Config:
    """Return the settings with *default* as their store, if they need one."""
    if config.store.path or config.cluster.enabled:
        return config
    return replace(config, store=replace(config.store, path=default))


def socket_path(config: Config, state_folder: str = "") -> str:
    """Return the control socket of a daemon with these settings."""
    state_folder = state_folder or state_folders()[0]
    store = store_file(with_store(config, os.path.join(state_folder, STORE)))
    default = store + SOCKET_SUFFIX if store else os.path.join(state_folder, STORELESS_SOCKET)
    return config.http.socket or default


def spare_socket_path(shared: str, settings_file: str) -> str:
    """Return the socket of a daemon without a store, for when another such daemon has *shared*."""
    digest = hashlib.sha256(os.fsencode(os.path.realpath(settings_file))).hexdigest()
    return f"{shared}-{digest[:12]}"


def import_folders(config: Config, settings_file: str | None, working_folder: str) -> list[str]:
    """Return the folders that hooks and routers import from: their own, the settings' and the current."""
    files = [reference.rpartition(":")[0] for reference in config.code_references if ".py:" in reference]
    folders = [os.path.dirname(file) for file in (*files, settings_file) if file]
    return list(dict.fromkeys(map(os.path.abspath, (*folders, working_folder))))
