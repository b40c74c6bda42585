"""Creates the first user from environment variables, for a container that starts with an empty volume."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
from collections.abc import Mapping
from dataclasses import replace

from broker.config import Config
from broker.config.file import read_text
from broker.errors import BrokerError, ConfigError
from broker.runtime import system
from broker.runtime.diagnostics import quote

log = logging.getLogger("broker")

USER = "PYBROKER_LOGIN_USER"
PASSWORD = "PYBROKER_LOGIN_PASSWORD"
PASSWORD_FILE = "PYBROKER_LOGIN_PASSWORD_FILE"
VARIABLES = (USER, PASSWORD, PASSWORD_FILE)
DONE_SUFFIX = ".first-login"


def with_password_file(config: Config, environ: Mapping[str, str]) -> Config:
    """Give `[auth]` a password file in the data folder if the first login needs one. Raise ConfigError."""
    if not any(environ.get(name) for name in VARIABLES):
        return config
    if not environ.get(USER):
        raise ConfigError(f"a password for the first login is set, but {USER} is not")
    path = config.auth.password_file or os.path.join(system.state_folder(environ), "passwords")
    config = replace(config, auth=replace(config.auth, password_file=path))
    if not any(each.auth.password_file == path for each in config.listener_settings):
        raise ConfigError(f"{USER} is set, but no listener uses {path}; name it in auth.password_file")
    return config


def create_first_login(config: Config, environ: Mapping[str, str]) -> None:
    """Add the user if the password file has none, so that a restart undoes no change. Raise BrokerError."""
    user_name = environ.get(USER)
    if not user_name:
        return
    from broker.auth.hashes import hash_pbkdf2
    from broker.auth.password_file import check_user_name, read_passwords, update_user

    path = config.auth.password_file
    password = _read_password(environ)
    if os.path.exists(path) and (hashes := read_passwords(path)):
        if password and not (user_name in hashes and hashes[user_name].matches(password)):
            text = "%s and its password are ignored, because %s has users; change them with `pybroker passwd`"
            log.warning(text, USER, path)
        _mark_done(path)
        return
    if os.path.exists(path) and os.path.exists(path + DONE_SUFFIX):
        log.warning("%s is ignored, because all users were removed; delete %s to start anew", USER, path)
        return
    check_user_name(user_name)
    if not password:
        raise ConfigError(f"{USER} needs a password in {PASSWORD}, or in the file that {PASSWORD_FILE} names")
    try:
        os.makedirs(os.path.dirname(path) or os.curdir, 0o700, exist_ok=True)
        update_user(path, user_name, hash_pbkdf2(password, salt=_cluster_salt(config, user_name)))
    except OSError as error:
        raise BrokerError(f"cannot add {USER} to {path}: {error.strerror}") from None
    log.info("added the user %s to %s (%s)", quote(user_name), path, USER)
    _mark_done(path)


def _mark_done(path: str) -> None:
    """Leave a mark, so that a restart does not undo the removal of the last user."""
    with contextlib.suppress(OSError), open(path + DONE_SUFFIX, "x"):  # the folder may be read-only
        pass


def _cluster_salt(config: Config, user_name: str) -> bytes | None:
    """Return the same salt on every node and at every start, so that all recognize the line as the same."""
    if not config.cluster.enabled:
        return None
    return hashlib.sha256(ascii((config.cluster.prefix, user_name)).encode()).digest()


def _read_password(environ: Mapping[str, str]) -> bytes:
    if not environ.get(PASSWORD_FILE):
        return os.fsencode(environ.get(PASSWORD, ""))
    if environ.get(PASSWORD):
        raise ConfigError(f"set {PASSWORD} or {PASSWORD_FILE}, not both")
    try:
        return read_text(environ[PASSWORD_FILE]).partition("\n")[0].encode()
    except ConfigError as error:
        raise ConfigError(f"{PASSWORD_FILE}: {error}") from None
