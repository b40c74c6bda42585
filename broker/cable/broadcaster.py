"""Passes broadcasts and whispers through the publish pipeline."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from broker.cable.publications import Publication
from broker.cable.streams import CableStreams
from broker.core.receipt import Receipt
from broker.errors import AcknowledgeOnly, MqttError, ReasonCode
from broker.hook.base import ClientInfo
from broker.packet.message import Message
from broker.queues.sink import StreamPublisher
from broker.timing import sleep

PUBLICATIONS_PER_STEP = 100  # a longer array lets other clients run in between
# A node that has lost its cluster refuses with these. The publication itself is not at fault.
OUTAGE_REASONS = (ReasonCode.SERVER_UNAVAILABLE, ReasonCode.SERVER_BUSY)


class PendingPublication:
    """One publication on its way. MQTT subscribers get it after the commit, when its offset is certain."""

    def __init__(self, streams: CableStreams, publication: Publication, info: ClientInfo | None) -> None:
        self._streams = streams
        self._admission = streams.core.admission
        self._pipeline = streams.core.publishing
        self._message = publication.message
        self._excluded = publication.excluded
        self._source = StreamPublisher(
            "program" if info is None else "client", self._message.client_id, info, publication.transient
        )
        self._logs = None if publication.transient else streams.logs
        self._receipts: list[Receipt] = []
        self._is_duplicate = False
        self._delivered: asyncio.Event | None = None  # exists if the delivery has to wait
        self._failure: BaseException | None = None

    async def admit(self) -> None:
        """Apply the topic limits and ask the hooks for permission."""
        self._admission.start_expiry(self._message)
        if self._source.info is None:
            return
        self._source.info.publish_received += 1
        self._streams.core.stats.publish_received += 1
        try:
            admitted = self._admission.admit(self._source, self._message)
            self._message = admitted if isinstance(admitted, Message) else await admitted
        except MqttError as refusal:
            self._refuse(refusal)

    async def open_log(self) -> None:
        """Give the topic a log, unless a hook has redirected the message to a `$` topic."""
        topic_name = self._message.topic_name
        if self._logs is not None and not self._is_duplicate and not topic_name.startswith("$"):
            try:
                await self._streams.define(topic_name)
            except MqttError as refusal:
                self._refuse(refusal)

    async def commit(self, previous: asyncio.Future[None] | None) -> asyncio.Future[None] | None:
        """Take the message, and deliver it after *previous*. Return what the next message must wait for."""
        if self._is_duplicate:
            return previous
        self._streams.core.flush_pending()
        try:
            result = self._pipeline.commit(self._source, self._message)
            self._receipts.append(result if isinstance(result, Receipt) else await result)
        except MqttError as refusal:
            self._refuse(refusal)
            return previous
        append = self._source.result
        committed = (append and append.future) or previous
        if committed is None:
            self._deliver()
        else:
            self._delivered = asyncio.Event()
            committed.add_done_callback(self._after_commit)
        return committed

    def _refuse(self, refusal: MqttError) -> None:
        self._pipeline.report_refusal(self._source, self._message, refusal)
        if not isinstance(refusal, AcknowledgeOnly):
            raise refusal
        self._is_duplicate = True
        self._receipts.append(self._pipeline.duplicate_receipt())

    def _after_commit(self, committed: asyncio.Future[None]) -> None:
        assert self._delivered is not None
        self._delivered.set()
        if self._source.result is not None and not self._source.result.is_history:
            self._failure = committed.exception()
        if self._failure is None:
            try:
                self._deliver()
            except MqttError as refusal:  # the node has left its cluster since the commit
                self._failure = refusal
        else:
            self._pipeline.revoke(self._source, self._message)

    def _deliver(self) -> None:
        message = self._message
        if self._logs is None:  # otherwise cable subscribers read it from the log
            self._streams.send_unrecorded(message, self._excluded)
        append = self._source.result
        if append is None:
            return
        for log, offset in zip(append.logs, append.offsets, strict=True):
            if log.name == message.topic_name:
                own = message.properties.get("user_property", ())
                pairs = [*own, ("epoch", log.epoch), ("offset", str(offset))]
                message = message.with_(properties={**message.properties, "user_property": pairs})
        self._receipts.append(self._pipeline.distribute(self._source, message))

    async def wait(self) -> None:
        """Wait until the publisher may be told of success. Raise MqttError."""
        if self._delivered is not None:
            await self._delivered.wait()
        if self._failure is not None:
            raise self._failure
        for receipt in self._receipts:
            await self._pipeline.wait_for(self._source, receipt, self._message.qos)


async def stage(
    streams: CableStreams, publications: Sequence[Publication], info: ClientInfo | None
) -> list[PendingPublication]:
    """Take the publications in order, without waiting for the store. *info* is None for the program.

    Raise MqttError. If one of them is not permitted, none is taken.
    """
    pending = []
    for count, publication in enumerate(publications, 1):
        pending.append(PendingPublication(streams, publication, info))
        await pending[-1].admit()
        await _pace(count)
    for count, each in enumerate(pending, 1):
        await each.open_log()
        await _pace(count)
    previous = None
    for count, each in enumerate(pending, 1):
        previous = await each.commit(previous)
        await _pace(count)
    return pending


async def publish(
    streams: CableStreams, publications: Sequence[Publication], info: ClientInfo | None
) -> None:
    """Like `stage`, but also wait until the publications are stored."""
    for pending in await stage(streams, publications, info):
        await pending.wait()


async def _pace(count: int) -> None:
    if count % PUBLICATIONS_PER_STEP == 0:
        await sleep(0)
