"""Tells a connecting bridge whether this broker still has the store that the bridge last saw.

A store that has gone back in time gets a new identity (see `store/rewind.py`).
"""

from __future__ import annotations

import os

from broker.core.state import Core
from broker.store.base import IDENTITY_NOTE

IDENTITY_PROPERTY = "pybroker-store"
IDENTITY_REQUEST = (IDENTITY_PROPERTY, "?")  # a User Property of CONNECT


def identify_store(core: Core) -> list[tuple[str, str]]:
    """Return the User Properties that answer the request. A broker that stores nothing has none."""
    if shared := core.sessions.directory.cluster_identity:
        return [(IDENTITY_PROPERTY, shared)]
    if not core.journal.has_store:
        return []
    identity = core.notes.get(IDENTITY_NOTE)
    if identity is None:
        identity = os.urandom(8).hex().encode()
        core.notes.put(IDENTITY_NOTE, identity)
    return [(IDENTITY_PROPERTY, identity.decode())]
