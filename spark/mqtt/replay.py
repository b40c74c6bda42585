"""Read ranges of a broker's queue or stream over MQTT 5, reconnecting while the broker restarts."""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Iterator
from typing import Any, NamedTuple

from broker.outgoing.mqtt import describe_reason
from broker.packet.packets import Publish, Suback, Subscribe, SubscribeRequest, Unsubscribe
from spark.mqtt.line import Gone, Line, Refused
from spark.mqtt.options import Address

QUEUE = "$queue/"
TEMPORARY_CODES = {0x88, 0x89, 0x8B, 0x8D}  # unavailable, busy, shutting down, keep alive timeout
INVALID_POSITION = 0x83
RETRY_SECONDS = 0.25
QUIET_SECONDS = 1.0  # after this silence, a reader checks whether its range still exists
RENEW_SECONDS = 60  # the broker deletes an empty stream that has had no subscriber for a long time


class DataLoss(Exception):
    """The broker no longer has messages that were to be read."""

    def __init__(self, text: str) -> None:
        super().__init__(f"data loss: {text}; set failOnDataLoss=false to continue without them")


class Extent(NamedTuple):
    """The offsets from *first* to before *end* in one epoch."""

    epoch: str
    first: int
    end: int


class Entry(NamedTuple):
    offset: int
    timestamp_ms: int
    packet: Publish
    user_properties: list[tuple[str, str]]  # the publisher's own
    is_skipped: bool  # stands in for a message that has expired or that this user may not read


class Retries:
    """Allows new attempts until the broker has been failing for *seconds*."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self.deadline: float | None = None

    def wait_or_raise(self, error: ConnectionError) -> None:
        self.deadline = self.deadline or time.monotonic() + self._seconds
        is_final = isinstance(error, Refused) and error.code not in TEMPORARY_CODES
        if is_final or time.monotonic() > self.deadline:
            raise error
        time.sleep(RETRY_SECONDS)


class RemoteLog:
    """An ordinary topic's stream, or `$queue/<name>`. It can be pickled, without its connection."""

    def __init__(self, address: Address, name: str, client_prefix: str, fail_on_data_loss: bool) -> None:
        self.name = name
        self._address = address
        self._client_prefix = client_prefix
        self._fail_on_data_loss = fail_on_data_loss
        folder = "queues" if name.startswith(QUEUE) else "streams"
        self._status_topic = f"$SYS/{folder}/{name.removeprefix(QUEUE)}"
        self._watching: Line | None = None
        self._status = b""
        self._renew_at = 0.0

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__ | {"_watching": None}

    def report_loss(self, text: str) -> None:
        if self._fail_on_data_loss:
            raise DataLoss(text)

    def describe(self, create: bool = True) -> Extent:
        """Return what the broker holds now. With *create*, define the log as any subscriber would."""
        self.close()
        try:
            return self.watch(create)
        finally:
            self.close()

    def watch(self, create: bool = True) -> Extent:
        """Like `describe`, but cheap to repeat: stay subscribed, and lag by up to a second."""
        retries = Retries(self._address.timeout)
        while True:
            try:
                while self._watching and (packet := self._watching.recv(0)):
                    if isinstance(packet, Publish):
                        self._status = packet.payload
                if not self._watching or not self._status or time.monotonic() > self._renew_at:
                    self._subscribe_to_status(create)
            except ConnectionError as error:
                self.close()
                retries.wait_or_raise(error)
            else:
                status = json.loads(self._status)
                return Extent(status["epoch"], status["indexes"]["oldest"], status["indexes"]["newest"] + 1)

    def close(self) -> None:
        if self._watching:
            self._watching.close()
            self._watching = None

    def _subscribe_to_status(self, create: bool) -> None:
        self.close()
        line = self._watching = Line(self._address)
        self._connect(line)
        if create:
            _subscribe(line, f"$stream/@latest/{self.name}", {})
            line.send(Unsubscribe(2, [f"$stream/@latest/{self.name}"]))
        _subscribe(line, self._status_topic, {})
        deadline = time.monotonic() + self._address.timeout
        while packet := line.recv(deadline - time.monotonic()):
            if isinstance(packet, Publish) and packet.topic_name == self._status_topic and packet.payload:
                self._status = packet.payload
                self._renew_at = time.monotonic() + RENEW_SECONDS
                return
        raise LookupError(
            f"the broker at {self._address} sent nothing on {self._status_topic}: check that it is pybroker "
            f"with queues enabled, that {self.name} exists, and that this user may read that topic"
        )

    def read(self, wanted: Extent) -> Iterator[Entry]:
        """Yield the messages of *wanted* in order, each once. Raise DataLoss if some are gone."""
        retries = Retries(self._address.timeout)
        position = wanted.first
        first_absent = None
        while position < wanted.end:
            try:
                for entry in self._replay(wanted._replace(first=position)):
                    retries.deadline = None
                    if entry.offset > position:
                        first_absent = first_absent or position
                    position = entry.offset + 1
                    if entry.offset < wanted.end and not entry.is_skipped:
                        yield entry
                break
            except ConnectionError as error:
                retries.wait_or_raise(error)
        if position < wanted.end:
            first_absent = first_absent or position
        # An absent message that the log still holds has expired or is not for this user. That is no loss.
        if first_absent and (position < wanted.end or not self._holds(wanted.epoch, first_absent)):
            self.report_loss(f"{self.name} lacks messages from offset {first_absent} of epoch {wanted.epoch}")

    def _replay(self, wanted: Extent) -> Iterator[Entry]:
        """Yield entries from one connection, until one reaches the end of *wanted* or the rest is gone."""
        last = wanted.end - 1
        # in-flight=1 keeps the order when the broker has to postpone a message. At QoS 0 it costs nothing.
        options = {"epoch": wanted.epoch, "mark": str(last), "in-flight": "1"}
        with Line(self._address) as line:
            self._connect(line)
            try:
                _subscribe(line, f"$stream/@{wanted.first}/{self.name}", options)
            except Refused as error:
                if error.code == INVALID_POSITION and not self._holds(wanted.epoch, last):
                    return
                raise
            heard_at = time.monotonic()
            while True:
                packet = line.recv(QUIET_SECONDS)
                if isinstance(packet, Publish):
                    epoch, entry = _parse(packet)
                    if epoch != wanted.epoch:
                        return
                    yield entry
                    if entry.offset >= last:
                        return
                    heard_at = time.monotonic()
                elif time.monotonic() - heard_at > self._address.timeout:
                    raise Gone(f"the broker at {self._address} did not send offset {last} of {self.name}")
                elif packet is None and not self._holds(wanted.epoch, last):
                    return

    def _holds(self, epoch: str, offset: int) -> bool:
        extent = self.describe()
        return extent.epoch == epoch and extent.first <= offset < extent.end

    def _connect(self, line: Line) -> None:
        line.connect(f"{self._client_prefix}-{uuid.uuid4().hex}")


def _subscribe(line: Line, topic_filter: str, options: dict[str, str]) -> None:
    """Subscribe at QoS 0. Messages before the SUBACK belong to earlier subscriptions and are discarded."""
    line.send(Subscribe(1, [SubscribeRequest(topic_filter)], {"user_property": list(options.items())}))
    packet = line.recv()
    while not isinstance(packet, Suback):
        packet = line.recv()
    code = packet.reason_codes[0]
    if code >= 0x80:
        reason = describe_reason(code, packet.properties)
        raise Refused(f"{line.address} refused a subscription to {topic_filter}: {reason}", code)


def _parse(packet: Publish) -> tuple[str, Entry]:
    """Return the epoch and the entry. The broker's properties come last and start with `offset`."""
    pairs = list(packet.properties.get("user_property", ()))
    split = max((n for n, (name, _) in enumerate(pairs) if name == "offset"), default=len(pairs))
    added = dict(pairs[split:])
    if not {"offset", "epoch"} <= added.keys():
        raise ValueError("a message has no offset: the mqtt source needs queues.properties = true")
    entry = Entry(
        int(added["offset"]), int(added.get("timestamp", 0)), packet, pairs[:split], "skipped" in added
    )
    return added["epoch"], entry
