"""The stored form of a queue client: its registration, lease and cursors in one JSON value."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from broker.queues.storage.lanes import Lanes


class Outstanding(NamedTuple):
    deliveries: int
    node_id: str = ""  # the node that has claimed this offset for its members of a group


class Holder(NamedTuple):
    """A node's session of the client. Only a group can have several."""

    node_name: str
    connected_at: float
    is_mqtt: bool
    log_names: list[str]  # those being read


@dataclass(slots=True)
class CursorRecord:
    epoch: str
    acked: int
    next_offset: int
    generation: str = field(default_factory=lambda: secrets.token_hex(4))  # a seek starts a new one
    turns: list[str] = field(default_factory=list)  # the nodes of a group, least recently served first
    outstanding: dict[int, Outstanding] = field(default_factory=dict)
    lanes: Lanes = field(default_factory=Lanes)  # of a handler

    def to_json(self) -> list[Any]:
        runs: list[list[Any]] = []
        for offset, state in sorted(self.outstanding.items()):
            if runs and runs[-1][1] == offset - 1 and runs[-1][2] == state:
                runs[-1][1] = offset
            else:
                runs.append([offset, offset, state])
        if lanes := self.lanes.to_json():  # as an empty run, which version 0.4.0 can read
            runs.append([1, 0, [0, lanes]])
        return [self.epoch, self.acked, self.next_offset, self.generation, self.turns, runs]

    def deliveries(self) -> dict[int, int]:
        """Return the outstanding offsets as `Cursor` keeps them."""
        return {offset: state.deliveries for offset, state in sorted(self.outstanding.items())}


@dataclass(slots=True)
class ClientRecord:
    defined_at: float | None = None  # None if the client is not registered
    persistent: bool = False
    user_name: str | None = None
    holders: dict[str, Holder] = field(default_factory=dict)  # by node ID
    cursors: dict[str, CursorRecord] = field(default_factory=dict)  # by log name

    def encode(self) -> bytes:
        if self.defined_at is None:
            return b""
        cursors = {name: cursor.to_json() for name, cursor in self.cursors.items()}
        fields = [self.defined_at, self.persistent, self.user_name, self.holders, cursors]
        return json.dumps(fields, separators=(",", ":")).encode()


def decode_client(value: bytes) -> ClientRecord:
    if not value:
        return ClientRecord()
    defined_at, persistent, user_name, holders, cursors = json.loads(value)
    record = ClientRecord(defined_at, persistent, user_name)
    record.holders = {node_id: Holder(*holder) for node_id, holder in holders.items()}
    for log_name, (*fields, runs) in cursors.items():
        cursor = record.cursors[log_name] = CursorRecord(*fields)
        for first, last, state in runs:
            if first > last:
                cursor.lanes = Lanes.from_json(state[1])
            cursor.outstanding.update(dict.fromkeys(range(first, last + 1), Outstanding(*state)))
    return record
