"""Send each message to a Kafka topic, as one record."""

from __future__ import annotations

import re
import threading
from contextlib import closing

from broker.config.forward import Forward
from broker.config.urls import SECRET
from broker.embedding.program import AddedProperty
from broker.errors import ConfigError, Reject
from broker.forwards.destination import Destination
from broker.forwards.kafka_producer import Producer, ProducerSettings, Record
from broker.forwards.sources import KEY, TIME, Sources
from broker.outgoing.secrets import hide
from broker.packet.message import Message

BATCH_MESSAGES = 1000
MAX_REMEMBERED_IDS = 20 * BATCH_MESSAGES
WATCH_SECONDS = 5.0
USER_PROPERTY_PREFIX = "user."
SERVER = re.compile(r"(?:[\w.-]+|\[[\w:.%]+\])(?::(\d{1,5}))?", re.ASCII)
KAFKA_TOPIC = re.compile(r"(?!\.\.?$)[\w.-]{1,249}", re.ASCII)


class Kafka(Destination):
    """Connects, sends and disconnects only in threads, because the library blocks."""

    def __init__(self, forward: Forward, secret: str, url: str) -> None:
        super().__init__(forward, secret)
        self._servers, self._topic = _parse_url(url)
        self._settings = ProducerSettings(forward, secret, self._servers, self._topic)
        self._sources = Sources(forward)
        self._producer: Producer | None = None
        self._unwanted = threading.Event()  # each producer has its own
        self._lock = threading.Lock()  # held while the producer is in use
        self._delivered_ids: set[str] = set()  # from calls that have failed, whose messages all come again
        self.add_handler(
            self._save, batch=BATCH_MESSAGES, concurrency=1, on_failure="wait", keep_expired=True
        )

    def __str__(self) -> str:
        return hide(f"the Kafka topic {self._topic} at {self._servers}", self.secret)

    def inspect(self) -> list[str]:
        with closing(self._create_producer()) as producer:
            leaders = producer.connect()
            producer.check_leaders(leaders)
        count = len(leaders)
        return [f"the topic has {count} partition{'' if count == 1 else 's'}"]

    async def close(self) -> None:
        """Do not wait, because the library first finishes any look-up of a host name."""
        self.is_closed = True
        self._unwanted.set()

    # ---- the producer's life

    def _create_producer(self) -> Producer:
        return Producer(self._settings, str(self), is_stopping=lambda: self.is_closed)

    def _connect(self) -> Producer:
        if self._producer is None or self._producer.is_cut_off():
            self._disconnect()
            self._producer = self._create_producer()
            self._unwanted = threading.Event()
            arguments = (self._producer, self._unwanted)
            threading.Thread(target=self._watch, args=arguments, name="forward", daemon=True).start()
            self._producer.connect()
        return self._producer

    def _watch(self, producer: Producer, unwanted: threading.Event) -> None:
        """End an idle producer after `close` or in an outage, where its errors would pile up in memory."""
        while self._producer is producer:
            unwanted.wait(WATCH_SECONDS)
            with self._lock:
                if self._producer is producer and (unwanted.is_set() or producer.is_cut_off()):
                    self._disconnect()

    def _disconnect(self) -> None:
        producer = self._producer
        self._producer = None
        self._unwanted.set()
        if producer is not None:
            producer.close()

    # ---- sending

    def _save(self, forwarded_messages: list[Message]) -> None:
        with self.record_call(len(forwarded_messages)), self._lock:
            self._send([self._make_record(message) for message in forwarded_messages])

    def _send(self, records: list[Record]) -> None:
        """After a Reject, the runner repeats the call with halves until the refused message is alone."""
        delivered = self._delivered_ids
        if len(delivered) > MAX_REMEMBERED_IDS:  # those messages have expired, or gone to another node
            delivered.clear()
        try:
            self._connect().send(
                [each for each in records if each.message_id not in delivered], delivered.add
            )
        except Reject:
            raise
        except Exception:
            self._disconnect()  # the messages wait in the store, not in the library
            raise
        finally:
            if self.is_closed:
                self._unwanted.set()
        delivered.difference_update(each.message_id for each in records)

    def _make_record(self, message: Message) -> Record:
        values = self._sources.read(message)
        assert values is not None  # a record needs no field
        message_id = values[KEY]
        headers = [
            ("message_id", message_id),
            ("sender", message.client_id),
            ("qos", str(message.qos)),
            ("retain", "true" if message.retain else "false"),
        ]
        if (user_name := message.user_name) is not None:
            headers.append(("user_name", user_name))
        if (content_type := message.properties.get("content_type")) is not None:
            headers.append(("content_type", content_type))
        for pair in message.properties.get("user_property", ()):
            if not isinstance(pair, AddedProperty):
                headers.append((USER_PROPERTY_PREFIX + pair[0], pair[1]))
        milliseconds = round(values[TIME].timestamp() * 1e6) // 1000
        return Record(message_id, message.topic_name.encode(), message.payload, milliseconds, headers)


def _parse_url(url: str) -> tuple[str, str]:
    """Return the servers and the topic. Raise ConfigError, without quoting what could be a password."""
    servers, _, topic = url.partition("://")[2].partition("/")
    if "@" in url or "?" in url:
        raise ConfigError(f"Kafka's login and settings go in `options`, with {SECRET} for the password")
    for server in servers.split(","):
        found = SERVER.fullmatch(server)
        if not found or (found[1] and not 0 < int(found[1]) < 65536):
            raise ConfigError(
                "`to` must be like kafka://host1:9092,host2:9092/topic; check its hosts and ports"
            )
    if not KAFKA_TOPIC.fullmatch(topic):
        raise ConfigError(
            "`to` must end with one fixed Kafka topic of up to 249 letters, digits, dots, underscores or "
            "hyphens, as in kafka://host:9092/plant; the MQTT topic becomes each record's key"
        )
    return servers, topic
