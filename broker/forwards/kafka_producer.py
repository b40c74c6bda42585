"""A blocking Kafka producer that keeps each partition's records in order, even if Kafka refuses some.

Kafka stores or refuses a partition's record batch as a whole. After a refusal, librdkafka goes on with the
next batch, which would overtake the good records of the refused one. So records go out in *rounds*. A round
is small enough for one batch per partition, leaves only when it is flushed, and ends before the next begins.
"""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from broker.config.forward import SECRET_OPTION, Forward
from broker.config.urls import SECRET
from broker.errors import ConfigError, Reject, Unavailable
from broker.forwards.destination import MAX_ERROR_CHARACTERS, shorten
from broker.outgoing.secrets import hide
from broker.runtime.diagnostics import quote
from broker.runtime.extras import needs_extra
from broker.runtime.timing import monotonic

try:
    import confluent_kafka
    from confluent_kafka import KafkaError, KafkaException
except ImportError as error:
    raise ConfigError(needs_extra("Kafka", "kafka")) from error

log = logging.getLogger("broker.forwards")

MAX_BATCH_BYTES = 1_000_000
# Upper bounds for what Kafka's format adds:
REQUEST_OVERHEAD_BYTES = 1000
RECORD_OVERHEAD_BYTES = 40
HEADER_OVERHEAD_BYTES = 10
POLL_SECONDS = 0.15
STOP_SECONDS = 2.0  # lets a working Kafka answer, so that a reload repeats no record
MAX_FAILED_CONNECTIONS = 6  # "all brokers are down" comes before a host's other addresses have been tried

DEFAULT_OPTIONS = {"client.id": "pybroker", "socket.keepalive.enable": "true"}
FIXED_OPTIONS = {
    "acks": "all",
    "enable.idempotence": "true",
    "partitioner": "murmur2_random",  # that of the Java client
    "allow.auto.create.topics": "false",
    "batch.size": str(MAX_BATCH_BYTES),
    "linger.ms": "900000",  # until the flush
    "retries": "6",  # the library reports an error such as "not enough replicas" only after the last
    "message.timeout.ms": "0",  # the forward's `timeout` applies instead
}
ALLOWED_OPTION = re.compile(
    r"(security|(enable\.)?(ssl|sasl)|https|compression|socket|client|broker\.address|connections|reconnect)\..+"
    r"|message\.max\.bytes|metadata\.max\.age\.ms|request\.timeout\.ms|enable\.metrics\.push|debug"
)
SIZE_ERRORS = (KafkaError.MSG_SIZE_TOO_LARGE, KafkaError.RECORD_LIST_TOO_LARGE)
RECORD_ERRORS = (
    *SIZE_ERRORS,
    KafkaError.INVALID_RECORD,
    KafkaError.INVALID_TIMESTAMP,
    KafkaError._INVALID_DIFFERENT_RECORD,
)
# The library reports no error for a closed connection, except that all servers are down.
CLOSED_CAUSE = (
    'the server closes each connection; it may need TLS or a login, so check the option "security.protocol"'
)

Address = tuple[str, int]


class Record(NamedTuple):
    message_id: str
    key: bytes
    value: bytes
    timestamp: int  # in milliseconds
    headers: list[tuple[str, Any]]


class ProducerSettings:
    """A forward's validated options. Raises ConfigError."""

    def __init__(self, forward: Forward, secret: str, servers: str, topic: str) -> None:
        self.topic = topic
        self.timeout = forward.timeout
        self._name = forward.name
        given = {
            name: str(value).lower() if isinstance(value, bool) else str(value).replace(SECRET, secret)
            for name, value in forward.options.items()
        }
        self._secrets = [secret, *(value for name, value in given.items() if SECRET_OPTION.search(name))]
        _check_allowed(given)
        for name, value in given.items():
            self._validate(name, value)
        protocol = given.get("security.protocol", "").lower()
        if "sasl.username" in given and not protocol.startswith("sasl"):
            raise ConfigError('a login needs the option "security.protocol" = "SASL_SSL" or "SASL_PLAINTEXT"')
        if forward.ca and not protocol.endswith("ssl"):
            raise ConfigError('`ca` needs the option "security.protocol" = "SSL" or "SASL_SSL"')
        if forward.ca:
            given["ssl.ca.location"] = forward.ca
        self.options = {**DEFAULT_OPTIONS, **given, **FIXED_OPTIONS, "bootstrap.servers": servers}
        limit = given.get("message.max.bytes", str(MAX_BATCH_BYTES))
        if not limit.isdecimal():
            raise ConfigError("the option 'message.max.bytes' must be a whole number of bytes")
        self.round_bytes = min(int(limit), MAX_BATCH_BYTES) - REQUEST_OVERHEAD_BYTES

    def _validate(self, name: str, value: str) -> None:
        unknown = "end.of.options"  # the library checks options in order, so it never starts a client
        try:
            confluent_kafka.Producer({name: value, unknown: ""})
        except KafkaException as error:
            if unknown not in (text := error.args[0].str()):
                raise ConfigError(f"invalid option {quote(name)}: {self.clean(text)}") from None

    def clean(self, text: str) -> str:
        """Return a text of the library or a server as one line without secrets."""
        return shorten(hide(text, *self._secrets), MAX_ERROR_CHARACTERS)

    def log(self, level: int, template: str, *arguments: object) -> None:
        """Act as the library's logger. Its level is ignored, because the forward reports failures itself."""
        level = logging.INFO if "debug" in self.options else logging.DEBUG
        if log.isEnabledFor(level):
            log.log(level, "forward %s: %s", self._name, self.clean(template % arguments))


class Producer:
    """Serves one thread at a time. Close it once it has raised Unavailable, as the constructor also can."""

    def __init__(self, settings: ProducerSettings, title: str, is_stopping: Callable[[], bool]) -> None:
        self._settings = settings
        self._title = title
        self._is_stopping = is_stopping
        self._deadline = 0.0
        self._forget_errors()
        try:
            self._client = confluent_kafka.Producer(
                settings.options, logger=settings, error_cb=self._note_error
            )
        except KafkaException as error:
            raise self._outage(error.args[0].str()) from None

    def close(self) -> None:
        self._client.purge(blocking=False)
        with suppress(KafkaException):
            self._client.poll(0)  # only a delivery report frees its callback
        del self._client  # unlike its `close`, this waits for no delivery

    def is_cut_off(self) -> bool:
        """Return True if the producer has lost all its connections since its last use."""
        try:
            self._client.poll(0)
        except KafkaException:
            return True
        return self._are_all_down

    def connect(self) -> list[Address | None]:
        """Log in, and return the address of each partition's leader, or None while a partition has none."""
        name = self._settings.topic
        self._begin_wait()
        seconds = POLL_SECONDS
        while True:
            with suppress(KafkaException):
                metadata = self._client.list_topics(name, timeout=seconds)
                break
            self._flush(0)
            self._check_wait()
            # The library reports errors only between the attempts, but a distant server needs a long one.
            seconds = max(POLL_SECONDS, min(1.5 * seconds, self._deadline - monotonic()))
        self._flush(0)
        topic = metadata.topics[name]
        if topic.error is None:
            addresses = {each.id: (each.host, each.port) for each in metadata.brokers.values()}
            return [addresses.get(each.leader) for each in topic.partitions.values()]
        if topic.error.code() == KafkaError.UNKNOWN_TOPIC_OR_PART:
            raise self._outage("the topic does not exist; create it, or correct `to`")
        raise self._outage(topic.error.str())

    def check_leaders(self, leaders: list[Address | None]) -> None:
        """Open a connection to each leader, because the library does so only for the first record."""
        for host, port in sorted(set(filter(None, leaders))):
            try:
                socket.create_connection((host, port), self._settings.timeout).close()
            except (OSError, UnicodeError) as error:
                raise self._outage(
                    f"Kafka names {host}:{port} as a partition's leader, which cannot be reached ({error}); "
                    "check Kafka's advertised.listeners"
                ) from None

    def send(self, records: list[Record], on_delivered: Callable[[str], None]) -> None:
        """Return once Kafka has stored all records. Raise Reject if it refuses any for their content."""
        for part in _split_into_rounds(records, self._settings.round_bytes):
            errors = self._send_round(part, on_delivered)
            for error in errors:
                if error.code() not in RECORD_ERRORS:
                    raise self._outage(error.str())
            if errors:
                text = f"Kafka cannot take the record: {self._settings.clean(errors[0].str())}"
                if errors[0].code() in SIZE_ERRORS:
                    text += "; see the option message.max.bytes, and the topic's max.message.bytes"
                raise Reject(text)

    def _send_round(self, records: list[Record], on_delivered: Callable[[str], None]) -> list[KafkaError]:
        reports: list[KafkaError | None] = []

        def report(message_id: str, error: KafkaError | None, record: object) -> None:
            reports.append(error)
            if error is None:
                on_delivered(message_id)

        self._begin_wait()
        topic = self._settings.topic
        expected = 0
        for message_id, key, value, timestamp, headers in records:
            expected += 1
            callback = partial(report, message_id)
            try:
                self._client.produce(
                    topic, value, key, callback=callback, timestamp=timestamp, headers=headers
                )
            except KafkaException as error:
                reports.append(error.args[0])
                break
        self._flush(POLL_SECONDS)
        while len(reports) < expected:
            self._check_wait()
            self._flush(POLL_SECONDS)
        return [each for each in reports if each is not None]

    # ---- waiting

    def _flush(self, seconds: float) -> None:
        """Send what is queued, and run the library's callbacks."""
        try:
            self._client.flush(seconds)
        except KafkaException as error:  # a fatal one
            raise self._outage(error.args[0].str()) from None

    def _note_error(self, error: KafkaError) -> None:
        if error.code() == KafkaError._ALL_BROKERS_DOWN:
            self._are_all_down = True
        else:
            self._cause = error.str()
            self._failed_connections += 1

    def _forget_errors(self) -> None:
        self._cause = ""
        self._are_all_down = False
        self._failed_connections = 0

    def _begin_wait(self) -> None:
        self._deadline = monotonic() + self._settings.timeout
        self._forget_errors()

    def _check_wait(self) -> None:
        """Raise Unavailable if a longer wait is of no use."""
        now = monotonic()
        if self._are_all_down and self._failed_connections >= MAX_FAILED_CONNECTIONS:
            raise self._outage(self._cause)
        if self._is_stopping():
            self._deadline = min(self._deadline, now + STOP_SECONDS)
        if now >= self._deadline:
            silence = CLOSED_CAUSE if self._are_all_down else "no answer in time (forwards.timeout)"
            raise self._outage(self._cause or silence)

    def _outage(self, cause: str) -> Unavailable:
        cause = re.sub(r" \(after \d+ms in state [^)]*\)", "", cause)  # one fault keeps one text
        return Unavailable(f"cannot write to {self._title}: {self._settings.clean(cause)}")


def _check_allowed(options: dict[str, str]) -> None:
    refused = [
        quote(name)
        for name, value in options.items()
        if not ALLOWED_OPTION.fullmatch(name) and FIXED_OPTIONS.get(name) != value
    ]
    if refused:
        raise ConfigError(
            f"`options` cannot set {', '.join(refused)}: keep only librdkafka's settings for TLS, SASL, "
            "compression and connections. The servers go in `to`, and the forward itself controls delivery "
            "(see docs/operations/kafka.md)"
        )


def _split_into_rounds(records: list[Record], limit: int) -> Iterator[list[Record]]:
    """Yield lists of at most *limit* bytes. A larger record goes alone."""
    part: list[Record] = []
    total = 0
    for record in records:
        size = len(record.key) + len(record.value) + len("".join(chain(*record.headers)).encode())
        size += RECORD_OVERHEAD_BYTES + HEADER_OVERHEAD_BYTES * len(record.headers)
        if part and total + size > limit:
            yield part
            part = []
            total = 0
        part.append(record)
        total += size
    if part:
        yield part
