"""Applies the rules in `store/rewind.py` to a cluster.

A restore adds one shared record, and rewrites no block, cursor or session. Those keep their *stored* epochs.
The epoch that clients see is derived from the stored one and the ID of the latest rewind. The ID of each held
QoS 2 message ends with that ID too, so a message with another ending is in doubt.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Iterator

from broker.cluster.records import Record, SharedRecords
from broker.cluster.streams import name_hash
from broker.core.service import Problem
from broker.runtime.store_time import StoreTime
from broker.store.rewind import LISTED_SECONDS, Rewind, decode_rewind

log = logging.getLogger("broker.cluster")

KIND = "rewind"
NAME = "latest"


def encode_record(rewind: Rewind, now: float) -> bytes:
    return f"{int(now)} {rewind.encode()}".encode()


def new_held_id(rewind_id: str) -> str:
    return secrets.token_hex(12) + (f"-{rewind_id}" if rewind_id else "")


class LatestRewind:
    """A node's view of the record, which changes only while no node is a member."""

    def __init__(self, shared: SharedRecords, store_time: StoreTime) -> None:
        self.id = ""  # empty if the cluster has never gone back in time
        self._store_time = store_time
        self._text = ""
        self._listed_until = 0
        shared.watch(KIND, self._apply)

    def _apply(self, record: Record) -> None:
        restored_at, _, encoded = record.value.partition(b" ")
        rewind = decode_rewind(encoded)
        if rewind is None:
            self.id = ""
        elif rewind.id != self.id:
            self.id = rewind.id
            self._text = rewind.describe()
            self._listed_until = int(restored_at) + LISTED_SECONDS
            for problem in self.problems():
                log.warning("%s", problem.text)

    def epoch_of(self, stored_epoch: str) -> str:
        """Return the epoch that clients see."""
        return name_hash(self.id + stored_epoch)[: len(stored_epoch)] if self.id else stored_epoch

    def is_in_doubt(self, held_id: str) -> bool:
        return held_id.partition("-")[2] != self.id

    def problems(self) -> Iterator[Problem]:
        if self.id and self._store_time.now() < self._listed_until:
            yield Problem(self._text)
