"""Read a handler's messages in another process, from pybroker's queue or else a shared subscription."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from itertools import islice
from typing import Any

from broker.app.sessions import Delivery
from broker.app.worker_ids import claim_client_id
from broker.errors import ReasonCode
from broker.hook.login import REPLY_PREFIX
from broker.outgoing.mqtt import ConnectionEnded, OutgoingConnection
from broker.packet.message import Message
from broker.packet.packets import SubscribeRequest
from broker.queues.handlers.names import HANDLER_GROUP, SHARED, handler_log_name
from broker.queues.handlers.reports import REPORT_OPTION, WINDOW_PLACES, WorkerReport
from broker.queues.names import GROUP
from broker.queues.remote import ACKNOWLEDGE, MESSAGES_PER_TURN
from broker.queues.remote_links import UNSTARTED, Answer, Job, Server, Subscriber
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.futures import resolve
from broker.runtime.threads import await_in_loop
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.handlers")

SESSION_SECONDS = 7 * 24 * 3600
WEAKER_PROMISES = (
    "handler %s uses the persistent session %s and a shared subscription, because the broker has no queues "
    "of pybroker. These promises are weaker: that broker's limits decide how many messages wait; order holds "
    "only with one worker; one device's backlog can hold up others; a dead letter is only logged; a message "
    "that crashes the worker comes back; after a change of name or filter, this session keeps its backlog "
    "and collects more until you remove it; and a message has no sender, and gets a new id at each delivery"
)


class QueueSubscriber(Subscriber):
    """Reads a handler's queue. Its messages stay with this worker while it is busy, to keep their order."""

    async def has_queues(self, log_name: str) -> bool:
        """Every release of pybroker refuses this filter outside a group. To others it is an ordinary one."""

        async def subscribe(connection: OutgoingConnection) -> bool:
            suback = await connection.subscribe([SubscribeRequest(log_name, 1)])
            return suback.reason_codes[0] >= ReasonCode.UNSPECIFIED_ERROR

        return await self._when_connected(subscribe)

    async def send_report(self, text: str) -> None:
        self._send_answers()
        if self._is_connected.is_set() and self._filters:
            with suppress(ConnectionEnded):
                await self._subscribe(list(self._filters), [(REPORT_OPTION, text)])

    async def _give_back_waiting_jobs(self) -> None:
        pass


class PlainSubscriber(Subscriber):
    """Reads a shared subscription. Its session keeps the subscription and the unanswered messages."""

    def __init__(self, server: Server, client_id: str) -> None:
        super().__init__(server, client_id, [])
        self._warnings = LogLimiter(log)

    async def _connect(self) -> OutgoingConnection:
        session = {"session_expiry_interval": SESSION_SECONDS, "receive_maximum": WINDOW_PLACES}
        return await self._server.connect(self.client_id, session)

    def _accept(self, connection: OutgoingConnection, packets: Sequence[Any]) -> None:
        if len(self._taken) + len(self._inbox) > WINDOW_PLACES:  # Receive Maximum does not limit QoS 0
            text = "%d messages wait for a handler, so further ones with QoS 0 are dropped"
            self._warnings.log(logging.WARNING, "full", "", text, WINDOW_PLACES)
            packets = [each for each in packets if each.qos]
        super()._accept(connection, packets)

    def _remember(self, job: Job) -> None:
        """Any position in the message is its publisher's, and does not identify it."""

    async def _unsubscribe(self, topic_filters: list[str]) -> None:
        pass

    async def _give_back_waiting_jobs(self) -> None:
        pass


class RemoteDelivery(Delivery):
    def __init__(self, job: Job, subscriber: Subscriber, fields: Mapping[str, str]) -> None:
        packet = job.packet
        message = Message(packet.topic_name, packet.payload, packet.qos, packet.retain, packet.properties)
        super().__init__(message, fields)
        self._job = job
        self._subscriber = subscriber
        self._expires_at = job.received_at + packet.properties.get("message_expiry_interval", float("inf"))

    @property
    def is_outdated(self) -> bool:
        return monotonic() >= self._expires_at or self._job.connection.ended.done()

    def discard_if_outdated(self) -> bool:
        if monotonic() >= self._expires_at:
            self.ack()
            return True
        return self._job.packet.qos > 0 and self._subscriber.forget_if_interrupted(self._job)

    def ack(self) -> None:
        self._subscriber.answer(self._job, ACKNOWLEDGE)

    def reject(self, error: str, is_malformed: bool) -> None:
        code = ReasonCode.PAYLOAD_FORMAT_INVALID if is_malformed else ReasonCode.UNSPECIFIED_ERROR
        self._subscriber.answer(self._job, Answer(code, {"reason_string": error}))

    def give_back(self) -> None:
        self._subscriber.answer(self._job, UNSTARTED)


class PlainDelivery(RemoteDelivery):
    """To another broker, any answer means that the message is finished."""

    def screen_response_topic(self, warnings: LogLimiter) -> None:
        """Remove a Response Topic outside `$reply/`, because the sender's permissions are unknown here."""
        properties = dict(self.message.properties)
        response_topic = properties.pop("response_topic", REPLY_PREFIX)
        if not response_topic.startswith(REPLY_PREFIX):
            self.message.properties = properties
            text = (
                "the message on %s gets no answer: on this broker, the Response Topic %s must begin with %s"
            )
            names = (quote(self.message.topic_name), quote(response_topic), REPLY_PREFIX)
            warnings.log(logging.WARNING, "response", self.message.topic_name, text, *names)

    def reject(self, error: str, is_malformed: bool) -> None:
        text = "discarded the message on %s, because the broker keeps no dead letters (%s): %r"
        log.error(text, quote(self.message.topic_name), error, self.message.payload[:200])
        self.ack()

    def give_back(self) -> None:
        pass


class RemoteSession:
    """Implements Session. The connection runs in *loop*, which is another thread's."""

    def __init__(self, server: Server, loop: asyncio.AbstractEventLoop, name: str, topic_filter: str) -> None:
        self._server = server
        self._loop = loop
        self._name = name
        self._topic_filter = topic_filter
        self._log_name = handler_log_name(SHARED, name, topic_filter)
        self._subscriber: Subscriber | None = None
        self._cleanup = ExitStack()
        self._warnings = LogLimiter(log)

    async def open(self, report: WorkerReport) -> None:
        await await_in_loop(self._loop, self._open(report))

    async def _open(self, report: WorkerReport) -> None:
        options = [("ack-wait", "0"), ("in-flight", str(WINDOW_PLACES)), (REPORT_OPTION, report.encode())]
        own = self._subscriber = QueueSubscriber(self._server, f"handler-{secrets.token_hex(4)}", options)
        if await own.has_queues(self._log_name):
            await own.add([f"{GROUP}{HANDLER_GROUP}/{self._log_name}"], [])
            return
        await own.close()
        group = "handler-" + hashlib.sha256(self._log_name.encode()).hexdigest()[:12]
        client_id = self._cleanup.enter_context(claim_client_id(group))
        self._subscriber = PlainSubscriber(self._server, client_id)
        await self._subscriber.add([f"{GROUP}{group}/{self._topic_filter}"], [])
        log.warning(WEAKER_PROMISES, self._name, client_id)

    async def receive(self) -> list[Delivery]:
        subscriber = self._subscriber
        assert subscriber is not None
        loop = asyncio.get_running_loop()
        await sleep(0)
        while not (jobs := list(islice(iter(subscriber.take, None), MESSAGES_PER_TURN))):
            arrival: asyncio.Future[None] = loop.create_future()
            if subscriber.wait_for_job(partial(loop.call_soon_threadsafe, resolve, arrival)):
                await arrival
        if isinstance(subscriber, PlainSubscriber):
            deliveries = [PlainDelivery(job, subscriber, {}) for job in jobs]
            for delivery in deliveries:
                delivery.screen_response_topic(self._warnings)
            return list(deliveries)
        return [RemoteDelivery(job, subscriber, job.fields) for job in jobs]

    async def send(self, report: WorkerReport, is_durable: bool) -> None:
        if isinstance(self._subscriber, QueueSubscriber):
            await await_in_loop(self._loop, self._subscriber.send_report(report.encode()))

    async def close(self) -> None:
        with self._cleanup:
            if self._subscriber is not None:
                await await_in_loop(self._loop, self._subscriber.close())
