"""Tells all nodes what became of a job's deliveries, since its next worker may be on any of them.

As on a single broker, the history is in memory only. A node that has missed a change gives the job another
chance.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import astuple

from broker.cluster.node import Node
from broker.queues.attempts import AttemptHistory, Attempts, Key

EVENT = "queue-attempts"


class SharedAttempts(AttemptHistory):
    def __init__(self, node: Node) -> None:
        super().__init__()
        self._node = node
        self._changed: set[Key] = set()
        node.on_event(EVENT, self._on_event)

    def note_change(self, key: Key) -> None:
        if not self._changed:  # the event then precedes the write that gives the job back to its group
            asyncio.get_running_loop().call_soon(self._announce)
        self._changed.add(key)

    def _announce(self) -> None:
        lines = bytearray()
        for key in self._changed:
            attempts = self._attempts.get(key)
            line = json.dumps([key, attempts and astuple(attempts)], ensure_ascii=False).encode() + b"\n"
            if lines and len(lines) + len(line) > self._node.nats.max_bytes:
                self._node.emit(EVENT, bytes(lines))
                lines.clear()
            lines += line
        self._changed.clear()
        self._node.emit(EVENT, bytes(lines))

    def _on_event(self, sender: str, data: bytes) -> None:
        for key, values in map(json.loads, data.splitlines()):
            if values is None:
                self._attempts.pop(tuple(key), None)
            else:
                self._remember(tuple(key), Attempts(*values))
