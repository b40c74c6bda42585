"""Let the workers of a handler find each other on a broker without queues.

mosquitto does not save shared subscriptions, so a worker that is alone needs an ordinary one. Each worker
retains a note for as long as its session lasts. A worker that is away still counts, because its session goes
on collecting messages.
"""

from __future__ import annotations

import asyncio
import json
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from broker.errors import BrokerError, ReasonCode
from broker.hook.login import REPLY_PREFIX
from broker.outgoing.mqtt import ConnectionEnded, OutgoingConnection
from broker.packet.packets import Publish, SubscribeRequest
from broker.queues.remote_links import Server, Subscriber, error_for

NOTES = f"{REPLY_PREFIX}workers/"
SESSION_SECONDS = 7 * 24 * 3600
RENEW_SECONDS = 3600
ECHO_SECONDS = 10.0  # mosquitto grants a subscription that its ACL file forbids, and delivers nothing


class Note(NamedTuple):
    run: str  # differs between two workers that have the same ClientID
    origin: str  # see `WorkerReport`
    is_alone: bool  # it has the ordinary subscription


class Roster(Subscriber):
    """Has a connection of its own, so that no note waits behind a backlog.

    Attributes:
        others: The notes of the handler's other workers, by topic.
        is_displaced: True if a worker that started later has the same ClientID.
    """

    def __init__(self, server: Server, group: str, worker_id: str, origin: str) -> None:
        super().__init__(server, f"handler-{secrets.token_hex(4)}", [])
        self._filter = f"{NOTES}{group}/+"
        self.topic_name = f"{NOTES}{group}/{worker_id}"
        self.note = Note(secrets.token_hex(8), origin, is_alone=False)
        self.others: dict[str, Note] = {}
        self.is_displaced = False
        self._has_echo = False
        self._changed = asyncio.Event()

    async def join(self) -> bool:
        """Return True once `others` is complete, or False if this login cannot use the notes."""
        with suppress(BrokerError, TimeoutError):
            async with asyncio.timeout(ECHO_SECONDS):
                await self.add([self._filter], [])
            await self.wait_until(lambda: self._has_echo, ECHO_SECONDS)  # it follows the retained notes
        return self._has_echo

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()

    async def announce(self, is_alone: bool) -> None:
        self.note = self.note._replace(is_alone=is_alone)
        with suppress(ConnectionEnded):  # the next connection repeats the note
            await self._publish_note()

    async def _publish_note(self) -> None:
        assert self._connection is not None
        payload = json.dumps(self.note._asdict()).encode()
        expiry = {"message_expiry_interval": SESSION_SECONDS + RENEW_SECONDS}
        answer = await self._connection.publish(Publish(self.topic_name, payload, 1, True, properties=expiry))
        if answer is not None and answer.reason_code >= ReasonCode.UNSPECIFIED_ERROR:
            raise error_for(answer.reason_code, answer.properties, f"the message on {self.topic_name!r}")

    def _make_request(self, topic_filter: str) -> SubscribeRequest:
        return SubscribeRequest(topic_filter, 1)

    async def _subscribe(self, topic_filters: list[str], options: list[tuple[str, str]]) -> None:
        self._has_echo = False
        await super()._subscribe(topic_filters, options)
        await self._publish_note()

    def _accept(self, connection: OutgoingConnection, packets: Sequence[Any]) -> None:
        for packet in packets:
            connection.acknowledge(packet)
            if isinstance(packet, Publish):
                self._read(packet.topic_name, packet.payload)
        self._changed.set()

    def _read(self, topic_name: str, payload: bytes) -> None:
        try:
            fields = json.loads(payload)
            note = Note(str(fields["run"]), str(fields["origin"]), bool(fields["is_alone"]))
        except (ValueError, LookupError, TypeError, RecursionError):  # such as a deleted note
            self.others.pop(topic_name, None)
            return
        if topic_name != self.topic_name:
            self.others[topic_name] = note
        elif note.run == self.note.run:
            self._has_echo = True
        elif self._has_echo:
            self.is_displaced = True
