"""Share the event loop among the sessions that have queue messages to send."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import Protocol

BYTES_PER_TURN = 512 * 1024  # about 400 small messages, counted with their overhead


class Sender(Protocol):
    def send_one(self) -> int:
        """Send one message and return its cost in bytes, or return 0 if nothing can be sent."""


class Scheduler:
    """Lets each sender send one message in turn, which also spreads a group's work evenly."""

    def __init__(self) -> None:
        self._senders: OrderedDict[Sender, None] = OrderedDict()
        self._handle: asyncio.Handle | None = None

    def add(self, sender: Sender) -> None:
        """Call `send_one` from the next iteration of the event loop until it returns 0."""
        self._senders[sender] = None
        if self._handle is None:
            self._handle = asyncio.get_running_loop().call_soon(self._run)

    def stop(self) -> None:
        self._senders.clear()
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _run(self) -> None:
        senders = self._senders
        budget = BYTES_PER_TURN
        try:
            while senders and budget > 0:
                sender = senders.popitem(last=False)[0]
                while cost := sender.send_one():
                    budget -= cost
                    if senders or budget <= 0:
                        senders[sender] = None
                        break
        finally:
            self._handle = asyncio.get_running_loop().call_soon(self._run) if senders else None
