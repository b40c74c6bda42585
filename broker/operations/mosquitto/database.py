"""Read the persistence file of mosquitto 1.6 or later, in format 5 or 6.

After a header, the file is a series of chunks: a type, a length, a C structure and the strings whose lengths
that structure gives. Numbers are big-endian, except for message IDs and times, which are in the byte order of
the machine. There is no checksum, so every length, value and reference is validated instead.

A fault in the layout makes the whole file unusable. A well-formed record with invalid contents is only left
out: mosquitto saves some things that MQTT forbids, and starts with records that refer to missing ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import IntEnum
from struct import Struct
from struct import error as StructError

from broker.errors import MqttError, ProtocolError
from broker.packet.packets import NO_PROPERTIES, Properties
from broker.packet.properties import PROPERTIES, Place, read_block
from broker.packet.wire import decode_text, read_varint
from broker.runtime.diagnostics import quote
from broker.topic.name import check_topic_filter, check_topic_name

MAGIC = b"\x00\xb5\x00mosquitto db"
FORMATS = (5, 6)
MAX_SUBSCRIPTION_IDENTIFIER = 268_435_455
MAX_NAMED_OMISSIONS = 20  # of each kind
PROPERTIES_BY_IDENTIFIER = {each.identifier: each for each in PROPERTIES}

FILE_HEADER = Struct(">15s4xI")  # magic, format
CHUNK_HEADER = Struct(">II")  # type, length
TIME = Struct("=q")  # Unix time, or 0 for none
SETTINGS = Struct(">8xBB")  # written at shutdown, size of a message ID
# ID, expiry time, lengths of payload, ClientID, User Name and topic, QoS, RETAIN
MESSAGE = Struct(">8s8sI2xHHH2xBB")
DELIVERY = Struct(">8sHHBBBB")  # message ID, packet ID, ClientID length, QoS, state, RETAIN and DUP, outgoing
SUBSCRIPTION = Struct(">IHHBB2x")  # identifier, lengths of ClientID and filter, QoS, options
CLIENT = Struct(">8sI2xH")  # expiry time, expiry interval, ClientID length
CLIENT_ORIGIN = Struct(">HH")  # follows CLIENT in format 6: the listener's port, User Name length
CLIENT_PADDING_BYTES = (4, 0)  # 32-bit x86 has none


class State(IntEnum):
    """The progress of a message to or from a client."""

    PUBLISH_QOS_0 = 1
    PUBLISH_QOS_1 = 2
    WAIT_FOR_PUBACK = 3
    PUBLISH_QOS_2 = 4
    WAIT_FOR_PUBREC = 5
    RESEND_PUBREL = 6
    WAIT_FOR_PUBREL = 7
    RESEND_PUBCOMP = 8
    WAIT_FOR_PUBCOMP = 9
    SEND_PUBREC = 10
    QUEUED = 11


@dataclass(slots=True, eq=False)
class SavedMessage:
    topic_name: str
    payload: bytes
    qos: int
    retain: bool
    properties: Properties
    client_id: str
    expires_at: int  # Unix time, or 0


@dataclass(slots=True)
class SavedDelivery:
    message: SavedMessage
    is_outgoing: bool
    state: State
    packet_id: int
    qos: int
    retain: bool
    dup: bool
    identifiers: tuple[int, ...]


@dataclass(slots=True)
class SavedSubscription:
    qos: int
    no_local: bool
    retain_as_published: bool
    identifier: int


@dataclass(slots=True)
class SavedSession:
    client_id: str
    user_name: str | None
    port: int  # of the listener, or 0
    expiry_interval: int
    expires_at: int  # Unix time, or 0
    deliveries: list[SavedDelivery] = field(default_factory=list)
    subscriptions: dict[str, SavedSubscription] = field(default_factory=dict)


@dataclass(slots=True)
class Database:
    saved_at_shutdown: bool = False  # otherwise mosquitto went on running after it wrote the file
    retained: dict[str, SavedMessage] = field(default_factory=dict)
    sessions: dict[str, SavedSession] = field(default_factory=dict)
    omitted: Counter[str] = field(default_factory=Counter)  # by kind
    omissions: list[str] = field(default_factory=list)  # describes the first ones of each kind

    def omit(self, kind: str, description: str) -> None:
        self.omitted[kind] += 1
        if self.omitted[kind] <= MAX_NAMED_OMISSIONS:
            self.omissions.append(description)


def parse_database(data: bytes) -> Database:
    """Return the contents of a whole file. Raise ValueError, with a clause that describes the file."""
    if len(data) < FILE_HEADER.size or not data.startswith(MAGIC):
        raise ValueError("not a mosquitto database" if data else "empty")
    _, version = FILE_HEADER.unpack_from(data)
    if version not in FORMATS:
        advice = "; start and stop mosquitto 2 once to convert it" if 2 <= version < min(FORMATS) else ""
        raise ValueError(f"in format {version}, and only formats 5 and 6 can be read{advice}")
    parser = _Parser(version)
    offset = FILE_HEADER.size
    while offset < len(data) or offset == FILE_HEADER.size:
        try:
            offset = parser.read_chunk(data, offset)
        except StructError:
            raise ValueError(f"damaged at byte {offset}: the record is cut short") from None
        except ValueError as error:
            raise ValueError(f"damaged at byte {offset}: {error}") from None
    return parser.database


class _Parser:
    """mosquitto writes the settings, the messages, the clients and then the rest, so one pass is enough."""

    def __init__(self, version: int) -> None:
        self.database = Database()
        self._version = version
        self._messages: dict[bytes, SavedMessage] = {}
        self._record: tuple[str, bytes | None] = ("a record", None)  # the current one's kind and name
        self._readers: dict[int, Callable[[bytes], None]] = {
            1: self._read_settings,
            2: self._read_message,
            3: self._read_delivery,
            4: self._read_retained,
            5: self._read_subscription,
            6: self._read_client,
        }

    def read_chunk(self, data: bytes, offset: int) -> int:
        """Read the chunk at *offset*, and return the offset of the next one."""
        kind, length = CHUNK_HEADER.unpack_from(data, offset)
        if kind not in self._readers or (kind == 1) != (offset == FILE_HEADER.size):
            raise ValueError(f"unexpected record type {kind}")
        start = offset + CHUNK_HEADER.size
        if start + length > len(data):
            raise ValueError("the file ends inside the record")
        try:
            self._readers[kind](data[start : start + length])
        except MqttError as error:
            self.database.omit("invalid records", f"{self._subject} at byte {offset}: {error}")
        return start + int(length)

    def _describe(self, kind: str, name: bytes | None = None) -> None:
        self._record = (kind, name)

    @property
    def _subject(self) -> str:
        kind, name = self._record
        return kind if name is None else f"{kind} {quote(name.decode(errors='replace'))}"

    def _read_settings(self, chunk: bytes) -> None:
        at_shutdown, id_size = SETTINGS.unpack_from(chunk)
        if id_size != 8 or len(chunk) not in (12, 16):
            raise ValueError("the first record has an unknown layout")
        self.database.saved_at_shutdown = _flag(at_shutdown)

    def _read_message(self, chunk: bytes) -> None:
        message_id, expiry, payload_size, *text_sizes, qos, retain = MESSAGE.unpack_from(chunk)
        client_id, _, topic, payload, rest = _split(chunk, MESSAGE.size, *text_sizes, payload_size)
        self._describe("the message on", topic)
        topic_name = _text(topic)
        check_topic_name(topic_name)
        if message_id in self._messages:
            raise ValueError("two messages have the same ID")
        self._messages[message_id] = SavedMessage(
            topic_name,
            payload,
            _qos(qos),
            _flag(retain),
            self._properties(rest),
            _text(client_id),
            _time(expiry),
        )

    def _read_retained(self, chunk: bytes) -> None:
        if len(chunk) != 8:
            raise ValueError("a retained message has a wrong length")
        self._describe("a retained message")
        message = self._message(chunk)
        self.database.retained[message.topic_name] = message

    def _read_client(self, chunk: bytes) -> None:
        expiry, interval, id_size = CLIENT.unpack_from(chunk)
        port = name_size = 0
        start = CLIENT.size
        if self._version >= 6:
            port, name_size = CLIENT_ORIGIN.unpack_from(chunk, start)
            start += CLIENT_ORIGIN.size
            padding = len(chunk) - start - id_size - name_size
            start += padding if padding in CLIENT_PADDING_BYTES else 0
        raw_id, raw_name, rest = _split(chunk, start, id_size, name_size)
        if rest:
            raise ValueError("a session has a wrong length")
        self._describe("the session", raw_id)
        client_id = _text(raw_id)
        if not client_id or client_id in self.database.sessions:
            raise ProtocolError("its ClientID is empty or repeated")
        # For a client without a name, early releases of 2.0 write the memory that holds the previous one.
        user_name = None if not raw_name or b"\0" in raw_name else _text(raw_name)
        self.database.sessions[client_id] = SavedSession(client_id, user_name, port, interval, _time(expiry))

    def _read_delivery(self, chunk: bytes) -> None:
        message_id, packet_id, id_size, qos, state, flags, is_outgoing = DELIVERY.unpack_from(chunk)
        client_id, rest = _split(chunk, DELIVERY.size, id_size)
        self._describe("a queued message of", client_id)
        session = self.database.sessions.get(_text(client_id))
        if session is None:
            raise ProtocolError("it belongs to no session")
        delivery = SavedDelivery(
            self._message(message_id),
            _flag(is_outgoing),
            State(state),
            packet_id,
            _qos(qos),
            _flag(flags >> 4),
            _flag(flags & 0x0F),
            tuple(self._properties(rest).get("subscription_identifier", ())),
        )
        session.deliveries.append(delivery)

    def _read_subscription(self, chunk: bytes) -> None:
        identifier, id_size, filter_size, qos, options = SUBSCRIPTION.unpack_from(chunk)
        client_id, raw_filter, rest = _split(chunk, SUBSCRIPTION.size, id_size, filter_size)
        if rest or identifier > MAX_SUBSCRIPTION_IDENTIFIER:
            raise ValueError("a subscription has a wrong length or identifier")
        self._describe("the subscription to", raw_filter)
        topic_filter = _text(raw_filter)
        check_topic_filter(topic_filter)
        subscription = SavedSubscription(_qos(qos), bool(options & 0x04), bool(options & 0x08), identifier)
        session = self.database.sessions.get(_text(client_id))
        if session is not None:
            session.subscriptions[topic_filter] = subscription
        elif not subscription.no_local:  # a bridge's subscriptions can be saved without its session
            raise ProtocolError("it belongs to no session")

    def _message(self, message_id: bytes) -> SavedMessage:
        message = self._messages.get(message_id)
        if message is None:
            raise ProtocolError("it refers to a missing message")
        return message

    def _properties(self, data: bytes) -> Properties:
        """Return the valid properties, and report the others."""
        if not data:
            return NO_PROPERTIES
        try:
            length, start = read_varint(data, 0)
        except MqttError as error:
            raise ValueError(str(error)) from None
        if start + length != len(data):
            raise ValueError("the properties do not fill their record")
        valid = b""
        while start < len(data):
            end = _end_of_property(data, start)
            try:
                read_block(data[start:end], Place.PUBLISH, False)
                valid += data[start:end]
            except MqttError as error:
                self.database.omit("invalid properties", f"a property of {self._subject}: {error}")
            start = end
        try:
            return read_block(valid, Place.PUBLISH, False) or NO_PROPERTIES
        except MqttError as error:  # one is repeated, or there are too many
            self.database.omit("invalid properties", f"the properties of {self._subject}: {error}")
            return NO_PROPERTIES


def _split(chunk: bytes, start: int, *sizes: int) -> list[bytes]:
    """Return consecutive fields of these sizes, followed by the rest of the chunk."""
    fields = []
    for size in sizes:
        fields.append(chunk[start : start + size])
        start += size
    if start > len(chunk):
        raise ValueError("the fields are longer than their record")
    return [*fields, chunk[start:]]


def _text(raw: bytes) -> str:
    return decode_text(raw, False)


def _flag(value: int) -> bool:
    if value > 1:
        raise ValueError(f"a flag has the value {value}")
    return bool(value)


def _qos(value: int) -> int:
    if value > 2:
        raise ValueError(f"there is no QoS {value}")
    return value


def _time(raw: bytes) -> int:
    seconds: int = TIME.unpack(raw)[0]
    if seconds >= 1 << 34:  # 32-bit builds can write a negative time, which has passed
        raise ValueError("an expiry time is out of range")
    return seconds


def _end_of_property(data: bytes, start: int) -> int:
    """Return the end of the property at *start*, or that of all of them if it cannot be told."""
    definition = PROPERTIES_BY_IDENTIFIER.get(data[start])
    try:
        return definition.type.read(data, start + 1, False)[1] if definition else len(data)
    except MqttError:
        return len(data)
