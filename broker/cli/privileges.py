"""Gives up the daemon's root privileges."""

from __future__ import annotations

import contextlib
import logging
import os

from broker.cli.banner import is_local
from broker.config import Config
from broker.errors import ConfigError
from broker.transport.address import parse_address

log = logging.getLogger("broker")


def is_root() -> bool:
    return hasattr(os, "geteuid") and os.geteuid() == 0


def change_user(name: str, *, own_folder: str = "") -> None:
    """Continue as the user *name* if the process belongs to root and a user is given. Raise ConfigError.

    Before that, try to create *own_folder* for that user.
    """
    if not name or not is_root():
        return
    import pwd

    try:
        account = pwd.getpwnam(name)
    except (KeyError, ValueError):
        raise ConfigError(f"user: there is no account named {name!r}") from None
    if account.pw_uid == 0:
        return
    if own_folder:
        with contextlib.suppress(OSError):
            os.mkdir(own_folder, 0o700)
            os.chown(own_folder, account.pw_uid, account.pw_gid)
    try:
        os.initgroups(name, account.pw_gid)
        os.setgid(account.pw_gid)
        os.setuid(account.pw_uid)
    except OSError as error:
        raise ConfigError(f"user: cannot change to {name!r}: {error.strerror}") from None
    os.environ["HOME"] = account.pw_dir
    for code in (__file__, os.__file__):  # features are imported when they are first used
        if not os.access(code, os.R_OK):
            raise ConfigError(
                f"user: {name!r} cannot read {os.path.dirname(code)}; "
                "install Python and pybroker where that user can read them, or choose another user"
            )


def warn_if_root(config: Config) -> None:
    """Warn if other machines can connect, or if the broker replaces a mosquitto, which never stays root."""
    is_exposed = not all(is_local(parse_address(url)) for url in config.addresses)
    if is_root() and not config.user and (is_exposed or config.protocol.sys_format == "mosquitto"):
        log.warning('running as root; set user to another account, or to "root" to accept this')
