"""The connections behind `RemoteQueues`. Their coroutines run in its thread."""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, TypeVar

from broker import errors
from broker.config.bridge import ADDRESS_FORMS, parse_remote_address
from broker.errors import BrokerError, HookUnavailable, LeaseLost, MqttError, ReasonCode
from broker.outgoing.health import Health
from broker.outgoing.mqtt import ConnectionEnded, ConnectRefused, OutgoingConnection, connect, describe_reason
from broker.outgoing.mqtt.protocol import Acknowledgement
from broker.packet.packets import NO_PROPERTIES, Connect, Properties, Publish, Suback, SubscribeRequest
from broker.queues.messages import delivery_fields
from broker.queues.names import GROUP
from broker.runtime.backoff import Backoff
from broker.runtime.futures import cancel_and_wait, start_task
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.queues")

FIRST_RETRY_SECONDS = 0.1
MAX_RETRY_SECONDS = 5.0
CONNECT_TIMEOUT_SECONDS = 10.0
GIVE_BACK_SECONDS = 0.5  # jobs that have waited this long behind another go back to their group
NO_RETAINED = 2  # a value of Retain Handling; mosquitto 2.0 sends retained messages even to a group
MAX_REMEMBERED_JOBS = 10_000
REMEMBER_SECONDS = 300.0  # after that, a finished job that comes again is more likely a replay
ERRORS: dict[int, type[MqttError]] = {
    each.reason: each
    for each in (
        errors.BadUserNameOrPassword, errors.ClientIdentifierNotValid, errors.NotAuthorized,
        errors.PacketTooLarge, errors.QuotaExceeded, errors.TopicFilterInvalid, errors.TopicNameInvalid,
    )
}  # fmt: skip
LASTING_REFUSALS = (
    ReasonCode.UNSUPPORTED_PROTOCOL_VERSION,
    ReasonCode.CLIENT_IDENTIFIER_NOT_VALID,
    ReasonCode.BAD_USER_NAME_OR_PASSWORD,
    ReasonCode.NOT_AUTHORIZED,
    ReasonCode.TOPIC_FILTER_INVALID,
)

T = TypeVar("T")
Pairs = list[tuple[str, str]]


def error_for(reason_code: int, properties: Properties, what: str) -> MqttError:
    text = f"the broker refused {what}: {describe_reason(reason_code, properties)}"
    if str(properties.get("reason_string")).startswith("expected newest index"):
        return errors.Conflict(text)
    if reason_code in ERRORS:
        return ERRORS[reason_code](text)
    return MqttError(text, ReasonCode(reason_code) if reason_code in set(ReasonCode) else None)


async def subscribe_patiently(
    connection: OutgoingConnection, requests: list[SubscribeRequest], properties: Properties = NO_PROPERTIES
) -> Suback:
    """Subscribe, and repeat that while a hook of the broker has an outage. Raise ConnectionEnded."""
    health = Health("the subscription", log, backoff=Backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS))
    while True:
        suback = await connection.subscribe(requests, properties)
        if HookUnavailable.USER_PROPERTY not in suback.properties.get("user_property", ()):
            health.record_success()
            return suback
        health.record_failure("a hook of the broker has an outage; subscribing again")
        await health.wait()


class Server:
    """The addresses of a broker and the way to log in. The constructor raises ValueError."""

    def __init__(
        self,
        addresses: Sequence[str],
        user_name: str | None,
        password: bytes | None,
        tls: ssl.SSLContext | None,
        keep_alive: int,
    ) -> None:
        try:
            self._addresses = deque(map(parse_remote_address, addresses))
            is_encrypted = min(address.uses_tls for address in self._addresses)
        except ValueError:
            raise ValueError(f"expected one or more addresses {ADDRESS_FORMS}") from None
        if tls is not None and not is_encrypted:
            raise ValueError("an SSL context needs tls:// or wss:// addresses")
        self.name = " ".join(sorted(map(str, self._addresses)))
        self._user_name = user_name
        self._password = password
        self._tls = tls
        self._keep_alive = keep_alive

    async def connect(
        self, client_id: str, session: Properties = NO_PROPERTIES, *, is_for_calls: bool = False
    ) -> OutgoingConnection:
        """Try the addresses in turn until one answers. Raise MqttError if trying again cannot help.

        With the CONNECT properties *session*, resume the client's session. A silent link is noticed after up
        to twice the Keep Alive, so a connection for calls gets half, and can be replaced before they give up.
        """
        packet = Connect(
            client_id,
            keep_alive=(self._keep_alive + 1) // 2 if is_for_calls else self._keep_alive,
            user_name=self._user_name,
            password=self._password,
            clean_start=not session,
            properties={"receive_maximum": 65535, **session},  # `limits.default_receive_maximum` may be 20
        )
        backoff = Backoff(FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS, factor=1.5)
        health = Health("the connection to the broker", log, backoff=backoff)
        while True:
            address = self._addresses[0]
            try:
                # No size limit: a queue can hold jobs above the broker's current limits.maximum_packet_size.
                connection = await connect(address, packet, tls=self._tls, timeout=CONNECT_TIMEOUT_SECONDS)
            except ssl.SSLCertVerificationError as error:
                raise BrokerError(f"cannot verify {address}: {error.verify_message}") from None
            except OSError as error:
                if isinstance(error, ConnectRefused) and error.reason_code in LASTING_REFUSALS:
                    raise error_for(error.reason_code, error.properties, "the connection") from None
                health.record_failure(f"cannot connect to {address}, trying again: {error}")
            else:
                health.record_success()
                return connection
            if self._addresses[0] is address:
                self._addresses.rotate(-1)
            await health.wait()


class JobPublisher:
    def __init__(self, server: Server, client_id: str) -> None:
        self._server = server
        self._client_id = client_id
        self._connection: OutgoingConnection | None = None
        self._connecting = asyncio.Lock()

    async def publish(self, packet: Publish, timeout: float) -> Pairs:
        """Return the User Properties of the PUBACK. Raise MqttError or ConnectionError."""
        answer = await self.send(packet, timeout)
        return [] if answer is None else list(answer.properties.get("user_property", ()))

    async def send(self, packet: Publish, timeout: float) -> Acknowledgement | None:
        """Return the acknowledgement, or None at QoS 0. Raise MqttError or ConnectionError."""
        attempts = 0

        def attempt(connection: OutgoingConnection) -> Awaitable[Acknowledgement | None]:
            nonlocal attempts
            attempts += 1
            return self.send_on(connection, packet)

        try:
            return await self.run(attempt, timeout)
        except errors.Conflict:
            if attempts == 1:  # a repeat may conflict with its own first attempt
                raise
            raise ConnectionError("the connection was lost, and the message may have been stored") from None

    async def send_on(self, connection: OutgoingConnection, packet: Publish) -> Acknowledgement | None:
        """Like `send`, but only once. Raise MqttError or ConnectionEnded."""
        answer = await connection.publish(packet)
        if answer is None:
            connection.flush()  # the program may be about to end
        elif answer.reason_code >= ReasonCode.UNSPECIFIED_ERROR:
            raise error_for(answer.reason_code, answer.properties, "the message")
        return answer

    async def run(self, work: Callable[[OutgoingConnection], Awaitable[T]], timeout: float) -> T:
        """Return the result of *work*, which begins again if its connection ends. Raise ConnectionError."""
        try:
            async with asyncio.timeout(timeout):
                while True:
                    connection = await self._connect()
                    with suppress(ConnectionEnded):
                        return await work(connection)
                    await sleep(FIRST_RETRY_SECONDS)
        except TimeoutError:
            raise ConnectionError(f"the broker has not confirmed the message within {timeout:g} s") from None

    async def _connect(self) -> OutgoingConnection:
        async with self._connecting:
            if self._connection is None or self._connection.ended.done():
                self._connection = await self._server.connect(self._client_id, is_for_calls=True)
                self.connected(self._connection)
            return self._connection

    def connected(self, connection: OutgoingConnection) -> None:
        """Called for each new connection."""

    async def close(self) -> None:
        if self._connection is not None:
            await self._connection.close()


@dataclass(frozen=True, slots=True)
class Answer:
    reason_code: int
    properties: Properties


UNSTARTED = Answer(ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR, {"user_property": [("queue-unstarted", "true")]})


class Job:
    """A received message. If it arrives again on a new connection, it is moved to that one."""

    __slots__ = ("answer", "connection", "fields", "key", "packet", "received_at")

    def __init__(self, packet: Publish, connection: OutgoingConnection) -> None:
        self.packet = packet
        self.connection = connection
        self.received_at = monotonic()
        self.answer: Answer | None = None
        self.fields = delivery_fields(packet.properties.get("user_property", []))
        offset = int(self.fields.get("offset", 0))
        self.key = (self.fields.get("queue", packet.topic_name), self.fields.get("epoch", ""), offset)


class Subscriber(ABC):
    """Keeps a subscription alive across connections. A subclass receives the messages."""

    def __init__(self, server: Server, client_id: str, options: Pairs) -> None:
        self.client_id = client_id
        self._server = server
        self._options = options
        self._filters: dict[str, None] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[None] | None = None
        self._connection: OutgoingConnection | None = None
        self._is_connected = asyncio.Event()
        self._failure: BaseException | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def add(self, topic_filters: list[str], options: Pairs) -> None:
        """Subscribe, with *options* for this time only. Raise MqttError."""
        self._start()
        if topic_filters:
            await self._when_connected(lambda connection: self._subscribe(topic_filters, options))
            self._filters.update(dict.fromkeys(topic_filters))

    def _start(self) -> None:
        if self._task is None:
            self._loop = asyncio.get_running_loop()
            self._task = start_task(self._run())

    async def _when_connected(self, work: Callable[[OutgoingConnection], Awaitable[T]]) -> T:
        """Return the result of *work*, which begins again if its connection ends."""
        self._start()
        while True:
            await self._is_connected.wait()
            if self._failure is not None:
                raise self._failure
            assert self._connection is not None
            with suppress(ConnectionEnded):
                return await work(self._connection)
            await sleep(FIRST_RETRY_SECONDS)

    async def remove(self, topic_filters: list[str]) -> None:
        for topic_filter in topic_filters:
            self._filters.pop(topic_filter, None)
        await self._unsubscribe(topic_filters)

    async def close(self) -> None:
        await cancel_and_wait([*self._tasks, *filter(None, [self._task])])
        if self._connection is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._unsubscribe(list(self._filters))
            await self._connection.close()
        self._fail(StopAsyncIteration())

    def _make_request(self, topic_filter: str) -> SubscribeRequest:
        return SubscribeRequest(topic_filter, 1, retain_handling=NO_RETAINED)

    async def _subscribe(self, topic_filters: list[str], options: Pairs) -> None:
        assert self._connection is not None
        requests = list(map(self._make_request, topic_filters))
        properties = {"user_property": self._options + options}
        suback = await subscribe_patiently(self._connection, requests, properties)
        for topic_filter, code in zip(topic_filters, suback.reason_codes, strict=True):
            if code >= ReasonCode.UNSPECIFIED_ERROR:
                raise error_for(code, suback.properties, f"the subscription to {topic_filter!r}")

    async def _unsubscribe(self, topic_filters: list[str]) -> None:
        if self._connection is not None and topic_filters:
            with suppress(ConnectionEnded):
                await self._connection.unsubscribe(topic_filters)

    # ---- the connection

    async def _connect(self) -> OutgoingConnection:
        return await self._server.connect(self.client_id)

    async def _run(self) -> None:
        try:
            while True:
                connection = self._connection = await self._connect()
                try:
                    await self._serve(connection)
                except (ConnectionEnded, MqttError) as error:
                    self._check_recoverable(error)
                    log.warning("the subscription of %r is interrupted: %s", self.client_id, error)
                self._forget_connection(connection)
                await sleep(random.uniform(1, 5) * FIRST_RETRY_SECONDS)
        except Exception as error:
            if self._connection is not None:
                self._connection.abort()
            self._fail(error)

    def _check_recoverable(self, error: ConnectionEnded | MqttError) -> None:
        if isinstance(error, MqttError) and error.reason in LASTING_REFUSALS:
            raise error
        if isinstance(error, ConnectionEnded) and error.reason_code == ReasonCode.SESSION_TAKEN_OVER:
            raise LeaseLost(f"another connection has taken over client {self.client_id!r:.100}")

    async def _serve(self, connection: OutgoingConnection) -> None:
        receiving = self._spawn(self._receive)  # the broker may send jobs before its SUBACK
        try:
            if self._filters:
                await self._subscribe(list(self._filters), [])
            self._is_connected.set()
            raise await connection.wait_ended()
        finally:
            self._is_connected.clear()
            await cancel_and_wait([receiving])

    def _spawn(self, work: Callable[[], Any]) -> asyncio.Task[None]:
        task = start_task(work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _receive(self) -> None:
        connection = self._connection
        assert connection is not None
        with suppress(ConnectionEnded):
            while True:
                self._accept(connection, await connection.receive())

    @abstractmethod
    def _accept(self, connection: OutgoingConnection, packets: Sequence[Any]) -> None: ...

    def _forget_connection(self, connection: OutgoingConnection) -> None:
        connection.abort()

    def _fail(self, error: BaseException) -> None:
        self._failure = error
        self._is_connected.set()


class JobSubscriber(Subscriber):
    """Keeps an inbox of jobs. Only the methods for the program's thread are thread-safe."""

    def __init__(self, server: Server, client_id: str, options: Pairs) -> None:
        super().__init__(server, client_id, options)
        self._lock = threading.Lock()  # guards the rest
        self._inbox: deque[Job] = deque()
        self._taken: dict[Job, None] = {}  # until their answers have been sent
        self._answered: list[Job] = []
        self._interrupted: dict[tuple[str, str, int], Job] = {}  # taken on connections that have ended
        self._waiters: list[Callable[[], object]] = []
        self._taken_at = 0.0

    # ---- for the program's thread

    def take(self) -> Job | None:
        """Return the next job if one has arrived. Raise the error that has ended the subscription."""
        with self._lock:
            if self._failure is not None:
                raise self._failure
            if not self._inbox:
                return None
            job = self._inbox.popleft()
            self._taken[job] = None
            self._taken_at = monotonic()
            return job

    def wait_for_job(self, callback: Callable[[], object]) -> bool:
        """Have *callback* called when `take` may succeed, or return False if it may already."""
        with self._lock:
            if self._inbox or self._failure is not None:
                return False
            self._waiters.append(callback)
            return True

    def answer(self, job: Job, answer: Answer) -> bool:
        with self._lock:
            if job.answer is not None:
                return False
            job.answer = answer
            self._answered.append(job)
            if len(self._answered) == 1:
                self._call_soon(self._send_answers)
        return not job.connection.ended.done()

    def forget_if_interrupted(self, job: Job) -> bool:
        """Return True if the job's connection has ended. If it comes back, it then counts as a new job."""
        with self._lock:
            if not job.connection.ended.done():
                return False
            self._taken.pop(job, None)
            if self._interrupted.get(job.key) is job:
                del self._interrupted[job.key]
            return True

    def unanswered(self) -> list[Job]:
        with self._lock:
            return [job for job in self._taken if job.answer is None]

    def _call_soon(self, callback: Callable[..., object], *arguments: object) -> None:
        assert self._loop is not None
        self._loop.call_soon_threadsafe(callback, *arguments)

    # ---- requests

    async def renew(self, job: Job) -> bool:
        """Subscribe again, which restarts `ack-wait` and stores the cursor. Return False if too late."""
        self._send_answers()
        topic_filters = [each for each in self._filters if each.endswith(f"$queue/{job.key[0]}")]
        if job.connection.ended.done() or not self._filters:
            return False
        with suppress(ConnectionEnded):
            await self._subscribe(topic_filters or list(self._filters), [])
            return True
        return False

    async def flush(self) -> None:
        """Hand the answers to the operating system."""
        self._send_answers()
        if self._connection is not None:
            self._connection.flush()

    async def close(self) -> None:
        self._send_answers()
        await super().close()

    async def _unsubscribe(self, topic_filters: list[str]) -> None:
        """Stop the deliveries, and give back the jobs that the program has not seen."""
        connection = self._connection
        if connection is None or not topic_filters:
            return
        with suppress(ConnectionEnded):
            await connection.unsubscribe(topic_filters)
            await connection.ping()  # meanwhile, the jobs that preceded the UNSUBACK reach the inbox
            queues = {each.partition("$queue/")[2] for each in topic_filters}
            with self._lock:
                unseen = [job for job in self._inbox if job.key[0].removeprefix("$queue/") in queues]
                self._inbox = deque(
                    job for job in self._inbox if job.key[0].removeprefix("$queue/") not in queues
                )
            for job in unseen:
                job.connection.acknowledge(job.packet, UNSTARTED.reason_code, UNSTARTED.properties)

    def _send_answers(self) -> None:
        with self._lock:
            jobs = self._answered
            self._answered = []
            for job in jobs:
                self._taken.pop(job, None)
                if job.connection.ended.done():
                    self._remember(job)
        for job in jobs:
            assert job.answer is not None
            job.connection.acknowledge(job.packet, job.answer.reason_code, job.answer.properties)

    # ---- the connection

    def _accept(self, connection: OutgoingConnection, packets: Sequence[Any]) -> None:
        jobs = []
        for packet in packets:
            if not isinstance(packet, Publish):  # it would fail for every worker
                connection.acknowledge(packet, ReasonCode.PAYLOAD_FORMAT_INVALID)
                continue
            job = Job(packet, connection)
            if not (self._interrupted and self._continue_interrupted(job)):
                jobs.append(job)
        if jobs:
            with self._lock:
                self._inbox += jobs
            self.wake_waiters()

    def _continue_interrupted(self, job: Job) -> bool:
        """If the program has this job already, let its answer apply to the new delivery."""
        with self._lock:
            known = self._interrupted.pop(job.key, None)
            if known is None or (known.answer and monotonic() - known.received_at > REMEMBER_SECONDS):
                return False
            known.packet = job.packet
            known.connection = job.connection
            if known.answer is not None and known not in self._answered:
                self._answered.append(known)
        self._send_answers()
        return True

    def _forget_connection(self, connection: OutgoingConnection) -> None:
        super()._forget_connection(connection)
        with self._lock:
            self._inbox.clear()
            for job in self._taken:
                self._remember(job)

    def _remember(self, job: Job) -> None:
        job.received_at = monotonic()
        if job.fields:
            self._interrupted[job.key] = job
        if len(self._interrupted) > MAX_REMEMBERED_JOBS:
            del self._interrupted[next(iter(self._interrupted))]

    def _fail(self, error: BaseException) -> None:
        with self._lock:
            super()._fail(error)
        self.wake_waiters()

    def wake_waiters(self) -> None:
        with self._lock:
            waiters = self._waiters
            self._waiters = []
        for callback in waiters:
            with suppress(RuntimeError):  # the program's event loop has been closed
                callback()


class SharingSubscriber(JobSubscriber):
    """Leaves its waiting jobs to the rest of its group while the program is busy."""

    _is_paused = False  # unsubscribed until the program asks for a job

    def wait_for_job(self, callback: Callable[[], object]) -> bool:
        is_waiting = super().wait_for_job(callback)
        if is_waiting and self._is_paused:
            self._call_soon(self._spawn, self._resume)
        return is_waiting

    async def _serve(self, connection: OutgoingConnection) -> None:
        self._is_paused = False
        watching = self._spawn(self._give_back_waiting_jobs)
        try:
            await super()._serve(connection)
        finally:
            await cancel_and_wait([watching])

    async def _give_back_waiting_jobs(self) -> None:
        """During a long job, leave the group for a while, so that no other job waits behind it."""
        while True:
            await sleep(GIVE_BACK_SECONDS / 2)
            with self._lock:
                since = max(self._taken_at, self._inbox[0].received_at) if self._inbox else monotonic()
                is_busy = bool(self._taken) and monotonic() - since > GIVE_BACK_SECONDS
            if is_busy and (topic_filters := [each for each in self._filters if each.startswith(GROUP)]):
                await self._unsubscribe(topic_filters)
                with self._lock:
                    self._is_paused = True
                    is_waiting = bool(self._waiters)
                if is_waiting:
                    await self._resume()

    async def _resume(self) -> None:
        connection = self._connection
        if self._is_paused and connection is not None and self._filters:
            self._is_paused = False
            try:
                await self._subscribe(list(self._filters), [])
            except (ConnectionEnded, MqttError) as error:
                connection.abort(str(error))
