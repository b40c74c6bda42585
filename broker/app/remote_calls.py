"""The connection on which a `RemoteBroker` publishes, and receives answers. It runs in the links' thread."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress

from broker.app.remote_subscription import RemoteSubscription
from broker.app.reply_turns import Interrupted
from broker.app.requests import Requests
from broker.errors import ReasonCode
from broker.outgoing.mqtt import ConnectionEnded, OutgoingConnection
from broker.packet.message import Message
from broker.packet.packets import Publish, SubscribeRequest
from broker.queues.remote_links import FIRST_RETRY_SECONDS, NO_RETAINED, JobPublisher, Server, error_for
from broker.runtime.futures import cancel_and_wait, resolve, start_task
from broker.runtime.locks import KeyedLocks
from broker.runtime.timing import sleep

MAX_FETCHES = 10  # of retained messages at once, so that they fit into a usual window and keep their QoS


class Caller(JobPublisher):
    """Implements Inbox. A new connection subscribes when the next request needs it."""

    def __init__(self, server: Server, client_id: str, timeout: float) -> None:
        super().__init__(server, client_id)
        self._timeout = timeout
        self._filters: set[str] = set()  # of the current connection
        self._retained: dict[str, asyncio.Future[Message | None]] = {}  # by topic
        self._subscribing = KeyedLocks()
        self._fetching = asyncio.Semaphore(MAX_FETCHES)
        self._tasks: set[asyncio.Task[None]] = set()
        self._subscriptions: dict[RemoteSubscription, asyncio.Task[None]] = {}
        self._opening: deque[RemoteSubscription] = deque()
        self.requests = Requests(self, self._publish_once)

    def start_subscription(self, subscription: RemoteSubscription) -> None:
        task = start_task(subscription.run(self._server, self._timeout))
        self._subscriptions[subscription] = task
        task.add_done_callback(lambda _: self._subscriptions.pop(subscription))
        self._opening.append(subscription)
        self._keep(start_task(self._wait_for_subscriptions()))

    async def _wait_for_subscriptions(self) -> None:
        while self._opening:
            if self._opening[0].is_answered.is_set():
                self._opening.popleft()
            else:
                await self._opening[0].is_answered.wait()

    async def _connect(self) -> OutgoingConnection:
        """Let no message overtake an earlier call of `subscribe`."""
        await self._wait_for_subscriptions()
        return await super()._connect()

    async def publish_message(self, message: Message) -> int:
        """Return the Reason Code, which is 0 at QoS 0. Raise MqttError or ConnectionError."""
        answer = await self.send(_to_packet(message), self._timeout)
        return ReasonCode.SUCCESS if answer is None else ReasonCode(answer.reason_code)

    async def _publish_once(self, message: Message) -> int:
        """Use the connection of the latest `listen`. On a new one, the expiry would be outdated."""
        assert self._connection is not None
        try:
            answer = await self.send_on(self._connection, _to_packet(message))
        except ConnectionEnded:
            await sleep(FIRST_RETRY_SECONDS)
            raise Interrupted("the connection has ended") from None
        return ReasonCode.SUCCESS if answer is None else ReasonCode(answer.reason_code)

    async def request(self, message: Message, timeout: float, reply_topic: str | None) -> Message:
        try:
            return await self.requests.request(message, timeout, reply_topic)
        except TimeoutError:
            if self._connection is None or self._connection.ended.done():
                raise ConnectionError(f"the broker could not be reached within {timeout:g} s") from None
            raise

    def connected(self, connection: OutgoingConnection) -> None:
        self._filters = set()
        self._keep(start_task(self._receive(connection)))

    def _keep(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _receive(self, connection: OutgoingConnection) -> None:
        with suppress(ConnectionEnded):
            while True:
                for packet in await connection.receive():
                    connection.acknowledge(packet)
                    if isinstance(packet, Publish):
                        self._dispatch(packet)

    def _dispatch(self, packet: Publish) -> None:
        message = Message(packet.topic_name, packet.payload, packet.qos, packet.retain, packet.properties)
        if packet.retain:
            resolve(self._retained.get(packet.topic_name), message.copy())
        else:
            self.requests.receive(message)

    async def listen(self, topic_filter: str) -> None:
        async def subscribe(connection: OutgoingConnection) -> None:
            if topic_filter not in self._filters:
                await _subscribe(connection, SubscribeRequest(topic_filter, 1, retain_handling=NO_RETAINED))
                self._filters.add(topic_filter)

        async with self._subscribing.lock(topic_filter):
            await self.run(subscribe, self._timeout)

    def may_have_subscribers(self, topic_name: str) -> bool:
        return True

    def ignore(self, topic_filter: str) -> None:
        self._filters.discard(topic_filter)
        self._keep(start_task(self._unsubscribe_if_unused(topic_filter)))

    async def _unsubscribe_if_unused(self, topic_filter: str) -> None:
        async with self._subscribing.lock(topic_filter):
            if topic_filter not in self._filters and self._connection is not None:
                with suppress(ConnectionEnded):
                    await self._connection.unsubscribe([topic_filter])

    async def get_retained(self, topic_name: str) -> Message | None:
        async def fetch(connection: OutgoingConnection) -> Message | None:
            found = self._retained[topic_name] = asyncio.get_running_loop().create_future()
            try:
                # PINGRESP can overtake a message that waits for the broker's window, but none with QoS 0.
                for qos in (1, 0):
                    await _subscribe(connection, SubscribeRequest(topic_name, qos))
                    await connection.ping()
                    if found.done():
                        break
                if not qos and topic_name in self._filters:
                    await _subscribe(connection, SubscribeRequest(topic_name, 1, retain_handling=NO_RETAINED))
            finally:
                del self._retained[topic_name]
            return found.result() if found.done() else None

        async def fetch_in_turn(connection: OutgoingConnection) -> Message | None:
            async with self._fetching:
                return await fetch(connection)

        try:
            async with self._subscribing.lock(topic_name):
                return await self.run(fetch_in_turn, self._timeout)
        finally:
            self._keep(start_task(self._unsubscribe_if_unused(topic_name)))

    async def close(self) -> None:
        for subscription in self._subscriptions:
            subscription.close()
        await asyncio.gather(*self._subscriptions.values())
        await self.requests.close()
        await cancel_and_wait(self._tasks)
        await super().close()


def _to_packet(message: Message) -> Publish:
    return Publish(
        message.topic_name, message.payload, message.qos, message.retain, properties=message.properties
    )


async def _subscribe(connection: OutgoingConnection, request: SubscribeRequest) -> None:
    suback = await connection.subscribe([request])
    if suback.reason_codes[0] >= ReasonCode.UNSPECIFIED_ERROR:
        what = f"the subscription to {request.topic_filter!r}"
        raise error_for(suback.reason_codes[0], suback.properties, what)
