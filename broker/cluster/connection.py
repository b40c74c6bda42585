"""The connection to NATS. This is the only module that uses nats-py.

It has three sockets: for messages from other nodes, for *bulk* reads, whose replies may be large, and for all
other requests. Neither a flood nor a backlog can therefore delay the renewal of the lease. After any failure
all clients are replaced. The library's own reconnection is off, because it would send buffered writes after
the node has fenced itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import random
import secrets
import ssl
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterator
from math import inf
from pathlib import Path
from typing import Any, NamedTuple

from broker.cluster.errors import ClusterError, NoAnswer, NoResponders
from broker.cluster.lease import Lease
from broker.config.cluster import Cluster
from broker.errors import ConfigError, QuotaExceeded
from broker.outgoing.tls import tls_context
from broker.runtime.diagnostics import LogLimiter
from broker.runtime.extras import needs_extra, require_methods
from broker.runtime.futures import fail, keep_cancellation, resolve, start_task
from broker.runtime.timing import monotonic, sleep
from broker.transport.tls import load_chain

try:
    from nats.aio.client import Client, RawCredentials
    from nats.aio.msg import Msg as Msg
    from nats.errors import Error as NatsError
except ImportError:
    raise ConfigError(needs_extra('cluster.engine = "nats"', "nats")) from None

log = logging.getLogger("broker.cluster")

API_PREFIX = "$JS.API."  # all other calls store a record
HEADER_ALLOWANCE_BYTES = 1024  # the server counts headers against max_payload, but nats-py does not
MAX_UNREAD_BYTES = 32 << 20  # for each subscription; further messages are discarded
MAX_UNREAD_MESSAGES = 32_768
MAX_UNSENT_BYTES = 1 << 20
RETRY_SECONDS = 0.1
CHANGE_SERVER_AFTER_SECONDS = 3.0  # a server that keeps failing may be gone, or cut off from the others
MAX_REQUEST_TIMEOUT_SECONDS = 2.0
MAX_BULK_WAIT_SECONDS = 120.0
LARGE_WRITE_BYTES = 16 << 10  # smaller requests, such as lease renewals, are cheap to repeat
SLOW_LINK_BYTES_PER_SECOND = 128 << 10
STUCK_AFTER_SECONDS = 5.0  # between the first and the latest failure of one call
HOLD_EVENT = "hold-writes"  # from a backup; an empty one ends the hold
MAX_HOLD_SECONDS = 2.0
STORE_FULL = (10002, 10023)  # JetStream's error codes for the account's limit and the server's
NO_PLACE_FOR_COPIES = (10005, 10120)  # too few servers, or an account without limits for that many copies
STORE_FAILED = 10077
STREAM_FULL = -1  # replaces that code for a stream at its `max_bytes`

Receiver = Callable[[Msg], Awaitable[None]]
Objection = Callable[[dict[str, Any]], str | None]  # returns why an answer cannot be used


class Stored(NamedTuple):
    """A record of a stream."""

    subject: str
    sequence: int
    data: bytes


require_methods(Client, "nats", "_close", "_process_info")


class TidyClient(Client):
    """Makes up for two things that nats-py omits, and for which it has no public method."""

    payload_limit = 1 << 20  # the server's latest `max_payload` for this connection

    async def _process_info(self, info: dict[str, Any], *args: Any, **options: Any) -> None:
        """The limit of an account or user comes in an INFO after the login. nats-py reads only the first."""
        if info.get("max_payload", 0) > 0:
            self.payload_limit = info["max_payload"]
        await super()._process_info(info, *args, **options)

    async def _close(self, status: int, do_cbs: bool = True) -> None:
        """End the tasks and the socket even if the last buffered bytes cannot be sent."""
        try:
            await super()._close(status, do_cbs)
        except (OSError, asyncio.CancelledError) as error:
            for subscription in self._subs.values():
                subscription._stop_processing()
            if self._transport is not None:
                self._transport.close()  # type: ignore[no-untyped-call]
            if isinstance(error, asyncio.CancelledError):
                raise


class Sockets(NamedTuple):
    control: TidyClient
    traffic: TidyClient
    bulk: TidyClient


class NatsConnection:
    """Stays connected to one of the configured servers for the duration of a lease."""

    def __init__(
        self, settings: Cluster, name: str, lease: Lease, on_traffic: Receiver, on_command: Receiver
    ) -> None:
        self.lease = lease
        self.max_bytes = (1 << 20) - HEADER_ALLOWANCE_BYTES  # of one write; the server's value replaces it
        self.server_version = (0, 0, 0)
        self.last_problem = "no answer"
        self.retries = 0
        self.stored_at = -inf  # when NATS last confirmed a write
        self._prefix = settings.prefix
        self._node_records = f"{settings.prefix}.k.node."
        self._urls = itertools.cycle(random.sample(settings.servers, len(settings.servers)))
        self.url = settings.servers[0]  # of the latest server that was reached
        self._options = _client_options(settings, name)
        self._settings = settings
        self._on_traffic = on_traffic
        self._on_command = on_command
        self._sockets: Sockets | None = None
        self._closing: set[asyncio.Task[None]] = set()
        self._inbox = f"_INBOX.{secrets.token_hex(8)}"
        self._failing_since = inf  # the first failed call since the last successful one
        # Set until a write is stored. A server that is cut off from the others still answers in other ways.
        self._is_write_unanswered = False
        self._held_until = -inf
        self._numbers = itertools.count()
        self._requests: dict[str, asyncio.Future[Msg]] = {}  # by reply subject
        self._late_replies: dict[str, bytes] = {}  # likewise, for the calls under way
        self._stuck_calls: dict[int, str] = {}  # the latest problem of each
        self._unconfirmed_bytes = 0  # of the calls under way
        self._log = LogLimiter(log, monotonic)

    @property
    def is_connected(self) -> bool:
        sockets = self._sockets
        return sockets is not None and all(client.is_connected for client in sockets)

    @property
    def lasting_problem(self) -> str | None:
        """The reason why a JetStream request keeps failing, even if others succeed."""
        return next(iter(self._stuck_calls.values()), None)

    # ---- connecting

    async def open(self) -> None:
        """Wait for a connection, and keep it up. Raise ClusterError once every server has refused it."""
        refusals: dict[str, str] = {}  # by URL
        while True:
            url = next(self._urls)
            try:
                if await self._connect(url):
                    break
            except ClusterError as error:
                refusals[url] = str(error)
                if refusals.keys() == set(self._settings.servers):
                    raise
                self.report(refusals[url])
            if refusals:  # for the error of a timeout, since waiting is less likely to end this problem
                self.last_problem = next(iter(refusals.values()))
            await sleep(2 * RETRY_SECONDS)
        self.lease.spawn(self._reconnect_forever(), is_vital=True)

    async def _reconnect_forever(self) -> None:
        while True:
            await sleep(RETRY_SECONDS)
            patience = CHANGE_SERVER_AFTER_SECONDS + self._transfer_seconds()
            if not self.is_connected:
                self.disconnect()
            if not self.is_connected or monotonic() - self._failing_since > patience:
                try:
                    if await self._connect(next(self._urls)):
                        log.info("reconnected to NATS at %s", self.url)
                except ClusterError as error:
                    self.report(str(error))
                    await sleep(1)

    async def _connect(self, url: str) -> bool:
        """Keep the present sockets until this server has answered, because it may be the dead one."""
        node_id = self.lease.node_id
        sockets = Sockets(TidyClient(), TidyClient(), TidyClient())
        causes: deque[Exception] = deque(maxlen=1)

        async def on_error(error: Exception) -> None:
            causes.append(error)
            if self._sockets is sockets:
                self.report(f"NATS at {url}: {error}")

        try:
            if self._settings.credentials:  # the files may have been renewed
                self._options["user_credentials"] = _read_credentials(self._settings.credentials)
            if self._settings.tls_certificate:
                self._options["tls"] = _tls_context(self._settings)
            for client in sockets:
                with keep_cancellation():
                    await client.connect([url], error_cb=on_error, **self._options)
            self.disconnect()
            await _subscribe(sockets.traffic, f"{self._prefix}.all.>", self._on_traffic)
            await _subscribe(sockets.control, f"{self._prefix}.cmd.{node_id}", self._on_command)
            await _subscribe(sockets.control, f"{self._prefix}.cmd.all", self._on_command)
            await _subscribe(sockets.control, f"{self._inbox}.*", self._on_reply)
            await _subscribe(sockets.bulk, f"{self._inbox}.bulk.*", self._on_reply)
            for client in sockets:  # the INFO that follows the login has then arrived
                with keep_cancellation():
                    await client.flush(2)
            if self.lease.is_held():
                self._sockets = sockets
                self.url = url
        except Exception as error:  # nats-py also lets parsing errors through
            self._explain_failure(url, causes[0] if causes else error)
            return False
        finally:
            if self._sockets is not sockets:
                self._close_later(sockets)
        self.lease.check(node_id)
        self._failing_since = inf
        control = sockets.control
        version = control.connected_server_version
        self.server_version = (version.major, version.minor, version.patch)
        self.max_bytes = min(control.payload_limit, self._settings.log_bytes) - HEADER_ALLOWANCE_BYTES
        return True

    def _explain_failure(self, url: str, cause: Exception) -> None:
        if "authorization" in str(cause).lower():
            raise ClusterError(
                f"NATS at {url} refused the credentials; check cluster.user and cluster.password, "
                "cluster.token, cluster.credentials or cluster.tls_certificate"
            ) from None
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise ClusterError(
                f"the certificate of NATS at {url} is invalid: {cause.verify_message} (cluster.tls_ca)"
            ) from None
        advice = " (cluster.servers)"
        # In TLS 1.3 the refusal of a certificate comes after the handshake, and may be lost in a reset.
        may_be_refusal = isinstance(cause, ssl.SSLError | ConnectionResetError | BrokenPipeError | NatsError)
        if may_be_refusal and (self._options["tls"] or isinstance(cause, ssl.SSLError)):
            advice = "; it may need a valid client certificate (cluster.tls_certificate)"
        self.report(f"cannot reach NATS at {url}: {str(cause) or 'no answer'}{advice}")

    def report(self, problem: str) -> None:
        """Log a problem, unless it was logged recently."""
        self.last_problem = problem
        self._log.log(logging.WARNING, "nats", problem, "%s", problem)

    @contextlib.contextmanager
    def watch_retries(self) -> Iterator[Callable[[str], None]]:
        """Yield a function that notes a failed attempt. One that comes late sets `lasting_problem`."""
        number = next(self._numbers)
        first_failed_at = inf

        def note_failure(problem: str) -> None:
            nonlocal first_failed_at
            first_failed_at = min(first_failed_at, monotonic())
            if monotonic() - first_failed_at > STUCK_AFTER_SECONDS:
                self._stuck_calls[number] = problem

        try:
            yield note_failure
        finally:
            self._stuck_calls.pop(number, None)

    def disconnect(self) -> None:
        """Drop the sockets. While the lease lasts, the next server is tried."""
        if self._sockets is not None:
            self._close_later(self._sockets)
            self._sockets = None
        for reply in self._requests.values():
            fail(reply, NoAnswer("the connection to NATS was lost"))

    def _close_later(self, sockets: Sockets) -> None:
        for client in sockets:
            task = start_task(_close(client))
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)

    async def wait_closed(self) -> None:
        await asyncio.gather(*self._closing, return_exceptions=True)

    # ---- sending

    def _transfer_seconds(self) -> float:
        """Return the time allowed for sending the current calls. It leaves time to try another server."""
        return min(self._unconfirmed_bytes / SLOW_LINK_BYTES_PER_SECOND, self.lease.seconds / 3)

    def check_size(self, size: int) -> None:
        """Raise QuotaExceeded if a write is too large. The server would close the connection."""
        if size > self.max_bytes:
            raise self.size_error(size)

    def size_error(self, size: int) -> QuotaExceeded:
        maximum = self.max_bytes + HEADER_ALLOWANCE_BYTES
        limit = "cluster.log_bytes" if maximum == self._settings.log_bytes else "the NATS max_payload"
        return QuotaExceeded(f"{size} bytes and their headers exceed {limit} of {maximum}")

    async def send(
        self,
        subject: str,
        data: bytes,
        reply: str = "",
        headers: dict[str, str] | None = None,
        is_bulk: bool = False,
    ) -> bool:
        """Publish without confirmation. Return False if there is no connection."""
        self.check_size(len(data))
        if self._sockets is not None:
            client = self._sockets.bulk if is_bulk else self._sockets.control
            with contextlib.suppress(NatsError, OSError):
                await client.publish(subject, data, reply, headers)
                return True
        return False

    async def send_live(self, data: bytes) -> bool:
        """Send QoS 0 messages to the other nodes once the socket has room. Return False if they are lost."""
        while self._sockets is not None and self._sockets.traffic.pending_data_size > MAX_UNSENT_BYTES:
            await sleep(0.005)
        if self._sockets is not None:
            with contextlib.suppress(NatsError, OSError):
                await self._sockets.traffic.publish(f"{self._prefix}.all.live", data)
                return True
        return False

    async def request(
        self,
        subject: str,
        data: bytes,
        timeout: float,
        headers: dict[str, str] | None = None,
        is_bulk: bool = False,
        inbox: str = "",
    ) -> bytes:
        """Send one request and return its reply. Raise NoAnswer or Fenced."""
        node_id = self.lease.node_id
        self.lease.check(node_id)
        loop = asyncio.get_running_loop()
        inbox = inbox or self._new_inbox(is_bulk)
        reply = self._requests[inbox] = loop.create_future()

        def give_up(*_: object) -> None:
            fail(reply, NoAnswer(f"no answer to {subject}"))

        def on_timeout() -> None:
            if is_bulk:
                self.lease.spawn(self._drain_bulk(reply)).add_done_callback(give_up)
            else:
                give_up()

        timer = loop.call_later(timeout, on_timeout)
        try:
            if not await self.send(subject, data, inbox, headers, is_bulk):
                raise NoAnswer("not connected to NATS")
            message: Msg = await reply
        except NoAnswer:
            self.lease.check(node_id)
            raise
        finally:
            timer.cancel()
            del self._requests[inbox]
        self.lease.check(node_id)
        if message.headers and message.headers.get("Status") == "503":
            raise NoResponders(f"no responders for {subject}")
        return message.data

    def _new_inbox(self, is_bulk: bool) -> str:
        return f"{self._inbox}{'.bulk' if is_bulk else ''}.{next(self._numbers)}"

    async def _drain_bulk(self, reply: asyncio.Future[Any]) -> None:
        """Wait for *reply*, or until a marker shows that the bulk socket has received all earlier replies.

        A late reply may only be on a slow link, where asking again would make it later still.
        """
        inbox = self._new_inbox(is_bulk=True)
        marker = self._requests[inbox] = asyncio.get_running_loop().create_future()
        try:
            if await self.send(inbox, b""):
                await asyncio.wait(
                    [reply, marker], timeout=MAX_BULK_WAIT_SECONDS, return_when=asyncio.FIRST_COMPLETED
                )
        finally:
            del self._requests[inbox]

    async def _on_reply(self, message: Msg) -> None:
        reply = self._requests.get(message.subject)
        if reply is not None and not reply.done():
            reply.set_result(message)
        elif message.subject in self._late_replies:
            self._late_replies[message.subject] = message.data

    async def call(
        self,
        subject: str,
        data: bytes,
        expected: Container[int] = (),
        headers: dict[str, str] | None = None,
        is_bulk: bool = False,
        objection: Objection | None = None,
    ) -> dict[str, Any]:
        """Repeat a JetStream request until it succeeds or fails with an *expected* code. Raise Fenced.

        The answer to any attempt counts, so a node or a server that is short of CPU still makes progress.
        An answer that meets an *objection* counts as a failure.
        """
        inbox = self._new_inbox(is_bulk)
        self._late_replies[inbox] = b""
        self._unconfirmed_bytes += len(data)
        try:
            with self.watch_retries() as note_failure:
                return await self._repeat(
                    note_failure, subject, data, expected, headers, is_bulk, inbox, objection
                )
        finally:
            del self._late_replies[inbox]
            self._unconfirmed_bytes -= len(data)

    async def _repeat(
        self,
        note_failure: Callable[[str], None],
        subject: str,
        data: bytes,
        expected: Container[int],
        headers: dict[str, str] | None,
        is_bulk: bool,
        inbox: str,
        objection: Objection | None,
    ) -> dict[str, Any]:
        node_id = self.lease.node_id
        timeout = 1.0
        is_write = not subject.startswith(API_PREFIX)
        for attempt in itertools.count():
            while is_write and self._must_hold(subject):
                await sleep(RETRY_SECONDS)
                self.lease.check(node_id)
            seconds = timeout + (self._transfer_seconds() if len(data) > LARGE_WRITE_BYTES else 0)
            try:
                reply = self._late_replies[inbox] or await self.request(
                    subject, data, seconds, headers, is_bulk, inbox
                )
            except NoAnswer as error:
                self._is_write_unanswered |= is_write
                timeout = min(1.5 * timeout, MAX_REQUEST_TIMEOUT_SECONDS)
                problem = str(error)
                if self.is_connected:
                    self.last_problem = problem
            else:
                self._late_replies[inbox] = b""
                answer: dict[str, Any] = json.loads(reply)
                if objection is not None and (reason := objection(answer)):
                    answer = {"error": {"description": reason}}
                if _is_stream_full(answer.get("error", {})):
                    answer["error"]["err_code"] = STREAM_FULL
                if "error" not in answer or answer["error"].get("err_code") in expected:
                    answer["was_repeated"] = attempt > 0
                    if is_write and answer.get("seq"):
                        self.stored_at = monotonic()
                        self._is_write_unanswered = False
                    if not self._is_write_unanswered:
                        self._failing_since = inf
                    elif is_write:  # such a leader refuses a repeated write as still in progress
                        self._failing_since = min(self._failing_since, monotonic())
                    break
                problem = _describe(answer["error"])
                self.report(f"JetStream at {self.url} reports: {problem}")
            note_failure(problem)
            self.retries += 1
            self._failing_since = min(self._failing_since, monotonic())
            await sleep(RETRY_SECONDS * min(1 + attempt, 3))
            self.lease.check(node_id)
        return answer

    def hold_writes(self, is_held: bool) -> None:
        """Begin or end a moment without writes. It also ends by itself."""
        self._held_until = monotonic() + MAX_HOLD_SECONDS if is_held else -inf

    def _must_hold(self, subject: str) -> bool:
        """Return True if a write has to wait. The records of the nodes themselves never do."""
        is_held = self.lease.has_lapsed or monotonic() < self._held_until
        return is_held and not subject.startswith(self._node_records)

    async def collect(self, subject: str, data: bytes, is_last: Callable[[Msg], bool]) -> list[Msg]:
        """Send a bulk request with many replies. Return those up to the last one, or those that came."""
        node_id = self.lease.node_id
        replies: list[Msg] = []
        completed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

        async def receive(message: Msg) -> None:
            replies.append(message)
            if is_last(message):
                resolve(completed)

        if self._sockets is not None:
            client = self._sockets.bulk
            with contextlib.suppress(NatsError, OSError):
                subscription = await client.subscribe(client.new_inbox(), cb=receive)
                try:
                    await self.send(subject, data, subscription.subject, is_bulk=True)
                    await asyncio.wait([completed], timeout=MAX_REQUEST_TIMEOUT_SECONDS)
                    if not completed.done():
                        await self._drain_bulk(completed)
                finally:
                    with contextlib.suppress(NatsError, OSError):
                        await subscription.unsubscribe()
        self.lease.check(node_id)
        return replies


def _is_stream_full(error: dict[str, Any]) -> bool:
    return error.get("err_code") == STORE_FAILED and "maximum bytes" in error.get("description", "")


def _describe(error: dict[str, Any]) -> str:
    if error.get("err_code") in STORE_FULL:
        return f"{error.get('description')}; its store is full, so raise max_file_store or the account limit"
    if error.get("err_code") in NO_PLACE_FOR_COPIES:
        return f"{error.get('description')}; add NATS servers or storage, or lower cluster.replicas"
    return str(error.get("description"))


async def _subscribe(client: Client, subject: str, receiver: Receiver) -> None:
    maximum = max(MAX_UNREAD_BYTES, 2 * client.max_payload)
    await client.subscribe(
        subject, cb=receiver, pending_msgs_limit=MAX_UNREAD_MESSAGES, pending_bytes_limit=maximum
    )


async def _close(client: Client) -> None:
    with contextlib.suppress(Exception):  # a client that never connected fails in various ways
        async with asyncio.timeout(1):
            await client.close()


def _client_options(settings: Cluster, name: str) -> dict[str, Any]:
    """Return the arguments of `Client.connect`. Raise ConfigError for an unusable file."""
    if settings.credentials:
        _read_credentials(settings.credentials)
    return {
        "name": f"pybroker {name}",
        "no_echo": True,
        "allow_reconnect": False,
        "max_reconnect_attempts": 1,
        "reconnect_time_wait": 0,
        "pending_size": 0,  # `publish` never waits; the callers limit what they send
        "user": settings.user or None,
        "password": settings.password or None,
        "token": settings.token or None,
        "tls": _tls_context(settings),
        "ping_interval": 5,
    }


def _tls_context(settings: Cluster) -> ssl.SSLContext | None:
    """Return None unless the settings ask for TLS, because nats-py insists on it if it has a context."""
    has_tls_urls = all(url.startswith("tls://") for url in settings.servers)
    if not (settings.tls_ca or settings.tls_certificate or has_tls_urls):
        return None
    try:
        context = tls_context(settings.tls_ca)
    except ConfigError as error:
        raise ConfigError(f"cluster.tls_ca: {error}") from None
    if settings.tls_certificate:
        certfile = Path(settings.tls_certificate)
        try:
            load_chain(context, certfile, Path(settings.tls_key or certfile), None)
        except ConfigError as error:
            problem = str(error).removeprefix("TLS: ")
            raise ConfigError(f"cluster.tls_certificate: {problem}") from None
    return context


def _read_credentials(path: str) -> RawCredentials:
    """Return a `.creds` file without the spaces and carriage returns that nats-py cannot parse."""
    try:
        with open(path, "rb") as file:
            content = file.read(1 << 20)
    except OSError as error:
        raise ConfigError(f"cluster.credentials: cannot read {path}: {error.strerror}") from None
    if b"BEGIN NATS USER JWT" not in content or b"BEGIN USER NKEY SEED" not in content:
        raise ConfigError(f"cluster.credentials: {path} must contain a NATS user JWT and its NKEY seed")
    lines = content.decode(errors="replace").splitlines()
    return RawCredentials("".join(f"{line.strip()}\n" for line in lines))
