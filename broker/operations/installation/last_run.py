"""A small file beside the store, in which the daemon says which settings and access files go with it.

A stopped broker cannot be asked, and its flags and variables are gone. The file holds only paths.
"""

from __future__ import annotations

import json
import logging
import os
from typing import NamedTuple

from broker.config import Config
from broker.errors import BrokerError
from broker.operations.installation.locations import is_same_file, store_file
from broker.runtime.text_files import edit_file, read_file

log = logging.getLogger("broker")

SUFFIX = "-run"


class LastRun(NamedTuple):
    store: str
    settings_file: str | None
    working_folder: str
    access_files: list[str]
    hooks: list[str]  # and routers


def describe_run(config: Config, settings_file: str | None, working_folder: str) -> LastRun:
    files = [config.dynamic_security.file, *(acl.file for acl in config.listener_acls)]
    for _, auth, tls, _ in config.listener_settings:
        files += (auth.password_file, auth.jwt.key_file, tls.psk_file, tls.client_ca, tls.crl)
        files.append(auth.sql.secret_file)
    return LastRun(
        store=os.path.abspath(config.store.path),
        settings_file=settings_file,
        working_folder=working_folder,
        access_files=sorted({os.path.abspath(file) for file in files if file}),
        hooks=[os.path.abspath(hook) if ".py:" in hook else hook for hook in config.code_references],
    )


def save_last_run(config: Config, settings_file: str | None, working_folder: str) -> None:
    """Write the file, unless another has its name. The broker serves its clients even if this fails."""
    if not store_file(config):
        return
    path = config.store.path + SUFFIX
    contents = json.dumps(describe_run(config, settings_file, working_folder)._asdict()).encode()
    try:
        if os.path.islink(path) or (os.path.exists(path) and os.path.getsize(path) and not _read(path)):
            raise BrokerError("another file has that name")
        edit_file(path, lambda _: contents)
    except (OSError, BrokerError) as error:
        log.warning("cannot write %s, so make backups while the broker runs: %s", path, error)


def read_last_run(store: str) -> LastRun | None:
    """Return None if no daemon has described *store*, or if the store has been moved or copied since."""
    found = _read(store + SUFFIX)
    return found if found and is_same_file(found.store, store) else None


def _read(path: str) -> LastRun | None:
    try:
        values = json.loads(read_file(path))
        return LastRun(*(values[name] for name in LastRun._fields))
    except (OSError, BrokerError, ValueError, LookupError, TypeError):
        return None
