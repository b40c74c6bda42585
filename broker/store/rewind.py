"""What a broker knows about a store that has gone back in time, which is called a *rewind*.

Unlike after a crash, the clients know of a time that the store has lost. Whatever the cause:

- The logs get new epochs, because their offsets will be used again. Stored positions stay valid.
- The held QoS 2 messages are *in doubt*, because their clients may have freed the Packet Identifiers.
- The bridges compare their retained values with the other end, and free that end's Packet Identifiers.
- The operator is told.

`reopening.py` applies these rules to a store file, and `cluster/rewind.py` to the streams in NATS.
"""

from __future__ import annotations

import json
import os
from enum import StrEnum
from typing import NamedTuple

from broker.store.base import DurableStore

LISTED_SECONDS = 24 * 3600


class Cause(StrEnum):
    """The values are stored."""

    BACKUP = "backup"
    SALVAGE = "salvage"
    POWER_LOSS = "power loss"


EXPLANATIONS: dict[str, str] = {
    Cause.BACKUP: "it was restored from a backup",
    Cause.SALVAGE: "it was salvaged",
    Cause.POWER_LOSS: "the machine restarted while the store was open with a sync level below 'always'",
}


class Rewind(NamedTuple):
    """The latest rewind of a store."""

    id: str
    cause: str
    saved_at: str  # the time of the surviving state, for people, or "" if it is unknown
    last_held_row: int = 0  # in a store file, the messages up to this row of `held` are in doubt

    def encode(self) -> str:
        return json.dumps(self)

    def describe(self) -> str:
        lost = f"changes after {self.saved_at}" if self.saved_at else "the latest changes"
        return (
            f"the store may have gone back in time, because {EXPLANATIONS.get(self.cause, self.cause)}: "
            f"{lost} may be missing, and jobs and messages that were finished in that time may be repeated; "
            "subscriptions may be missing too, so clients must subscribe again; "
            "a subscriber that was receiving at QoS 2 can miss new messages until it begins a new session"
        )


def new_rewind(cause: str, saved_at: str, last_held_row: int = 0) -> Rewind:
    return Rewind(os.urandom(8).hex(), cause, saved_at, last_held_row)


def decode_rewind(value: str | bytes) -> Rewind | None:
    """Return None if *value* is empty or damaged."""
    try:
        rewind_id, cause, saved_at, last_held_row = json.loads(value)
        return Rewind(str(rewind_id), str(cause), str(saved_at), int(last_held_row))
    except (ValueError, TypeError):
        return None


def read_rewind(store: DurableStore) -> Rewind | None:
    rows = store.select("SELECT value FROM meta WHERE key = 'rewind'", ())
    return decode_rewind(rows[0][0]) if rows else None
