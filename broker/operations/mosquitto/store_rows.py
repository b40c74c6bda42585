"""Convert the contents of a mosquitto database to the rows of a new store.

See docs/development/store-tables.md.
"""

from __future__ import annotations

import secrets
from collections import Counter, defaultdict
from itertools import count

from broker.bridge.context import CLIENT_ID_PREFIX
from broker.config import Bridge, Config
from broker.config.schema import DAY
from broker.operations.mosquitto.database import Database, SavedDelivery, SavedMessage, SavedSession, State
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.packet.properties import travelling
from broker.session.delivery import DeliveryState
from broker.session.session import NEVER_EXPIRES_INTERVAL
from broker.store.base import Row, Table
from broker.store.chunks import Chunk, Record, encode_record
from broker.store.rows import message_row
from broker.topic.match import match
from broker.topic.name import split_share

RELEASED_STATES = (State.RESEND_PUBREL, State.WAIT_FOR_PUBCOMP)  # the client has confirmed a QoS 2 message
SENT_STATES = (State.WAIT_FOR_PUBACK, State.WAIT_FOR_PUBREC)
UNKNOWN_EXPIRY_SECONDS = 7 * DAY


class StoreRows:
    """The rows by table and ID, and a count of each kind of thing. A new store's time is Unix time."""

    def __init__(self, database: Database, config: Config, now: float) -> None:
        self.tables: dict[Table, list[tuple[int, Row]]] = defaultdict(list)
        self.counts: Counter[str] = Counter()
        self.counts.update({f"{kind} left out": number for kind, number in database.omitted.items()})
        self._config = config
        self._now = now
        self._ids = count(1)
        self._message_ids: dict[SavedMessage, int] = {}
        for message in database.retained.values():
            if not self._skip_if_expired(message):
                self._add(Table.RETAINED, self._message_id(message))
                self.counts["retained messages"] += 1
        backlogs: dict[str, list[Message]] = defaultdict(list)
        for session in database.sessions.values():
            if bridge := self._bridge_of(session.client_id):
                backlogs[bridge.name] += self._bridge_messages(bridge, session)
            else:
                self._add_session(session)
        for name, messages in backlogs.items():
            if messages:
                self._add_bridge_backlog(name, messages)

    def summary(self) -> str:
        kinds = ["retained messages", "sessions", "subscriptions", "queued messages"]
        kinds += [kind for kind in self.counts if kind not in kinds]
        return ", ".join(f"{kind}: {self.counts[kind]}" for kind in kinds)

    def _add(self, table: Table, *values: object) -> int:
        return self._add_row(table, Row(values, ()))

    def _add_row(self, table: Table, row: Row) -> int:
        row_id = next(self._ids)
        self.tables[table].append((row_id, row))
        return row_id

    def _skip_if_expired(self, message: SavedMessage) -> bool:
        has_expired = message.expires_at != 0 and message.expires_at <= self._now
        if has_expired:
            self.counts["expired messages left out"] += 1
        return has_expired

    def _to_message(self, saved: SavedMessage) -> Message:
        properties = travelling(saved.properties)
        expires_at = None
        if saved.expires_at:
            expires_at = float(saved.expires_at)
            seconds_left = min(max(1, round(expires_at - self._now)), NEVER_EXPIRES_INTERVAL)
            properties = {**properties, "message_expiry_interval": seconds_left}
        bridge = self._bridge_of(saved.client_id)  # it must not send back what it has received
        sender = saved.client_id if bridge is None else CLIENT_ID_PREFIX + bridge.name
        return Message(
            saved.topic_name, saved.payload, saved.qos, saved.retain, properties, sender, expires_at
        )

    def _message_id(self, saved: SavedMessage) -> int:
        if saved not in self._message_ids:
            self._message_ids[saved] = self._add_row(Table.MESSAGE, message_row(self._to_message(saved), 0.0))
        return self._message_ids[saved]

    # ---- sessions

    def _add_session(self, session: SavedSession) -> None:
        # mosquitto keeps a session that has neither value, such as one converted from an older format.
        has_expiry = session.expiry_interval or session.expires_at
        interval = session.expiry_interval if has_expiry else UNKNOWN_EXPIRY_SECONDS
        interval = min(interval, self._config.limits.session_expiry_interval)
        ends_at = None
        if interval != NEVER_EXPIRES_INTERVAL:
            ends_at = float(min(session.expires_at or float("inf"), self._now + interval))
            if ends_at <= self._now:
                self.counts["expired sessions left out"] += 1
                return
        version = int(Version.MQTT_5)  # mosquitto does not save it, and the next connection sets it
        identity = (session.client_id, session.user_name, version)
        session_id = self._add(Table.SESSION, *identity, interval, 1, 0, ends_at, None, 0, None)
        self.counts["sessions"] += 1
        for topic_filter, each in session.subscriptions.items():
            options = (each.qos, int(each.no_local), int(each.retain_as_published), 0, each.identifier)
            self._add(Table.SUBSCRIPTION, session_id, topic_filter, *options, split_share(topic_filter)[0])
            self.counts["subscriptions"] += 1
        self._add_held(session_id, [each for each in session.deliveries if not each.is_outgoing])
        self._add_deliveries(session_id, [each for each in session.deliveries if each.is_outgoing])

    def _add_held(self, session_id: int, incoming: list[SavedDelivery]) -> None:
        """Both brokers route a QoS 2 message when its PUBREL arrives."""
        held = {each.packet_id: each for each in incoming if each.state is not State.RESEND_PUBCOMP}
        for packet_id, each in held.items():
            if each.qos == 2 and packet_id:
                self._add(Table.HELD, session_id, packet_id, self._message_id(each.message))

    def _add_deliveries(self, session_id: int, outgoing: list[SavedDelivery]) -> None:
        """A message that the client may have seen keeps its Packet Identifier."""
        used_ids = {0}
        for each in outgoing:
            state = _delivery_state(each) if each.packet_id not in used_ids else DeliveryState.QUEUED
            packet_id = 0 if state is DeliveryState.QUEUED else each.packet_id
            if not packet_id and self._skip_if_expired(each.message):
                continue
            used_ids.add(packet_id)
            options = (each.qos, int(each.retain), 0, ",".join(map(str, each.identifiers)) + ";", "")
            message_id = self._message_id(each.message)
            self._add(Table.DELIVERY, session_id, message_id, *options, packet_id, int(state))
            self.counts["queued messages"] += 1

    # ---- bridges, whose backlogs mosquitto keeps in a session

    def _bridge_of(self, client_id: str) -> Bridge | None:
        for bridge in self._config.bridges:
            if f"{bridge.name}={client_id}" in self._config.store.import_bridges:
                return bridge
            if bridge.client_id and client_id == f"local.{bridge.client_id}":
                return bridge
            has_generated_id = client_id.startswith("local.") and client_id.endswith(f".{bridge.name}")
            if has_generated_id and not bridge.client_id:
                return bridge
        return None

    def _bridge_messages(self, bridge: Bridge, session: SavedSession) -> list[Message]:
        messages = []
        for each in session.deliveries:
            if not each.is_outgoing:
                if each.state is not State.RESEND_PUBCOMP:
                    self.counts["unfinished QoS 2 messages from bridges left out"] += 1
            elif each.state not in RELEASED_STATES and not self._skip_if_expired(each.message):
                if topic_name := _remote_topic(bridge, each.message.topic_name):
                    message = self._to_message(each.message)
                    flag = "retain" if each.retain else ""
                    messages.append(message.with_(topic_name=topic_name, qos=each.qos, client_id=flag))
                else:
                    self.counts["messages that no bridge forwards left out"] += 1
        return messages

    def _add_bridge_backlog(self, name: str, messages: list[Message]) -> None:
        now_ms = int(self._now * 1000)
        log_id = next(self._ids)
        chunks: list[Chunk] = []
        position = 0
        for offset, message in enumerate(messages, 1):
            encoded = encode_record(message, now_ms, 0.0)
            record = Record(offset, position, now_ms, len(encoded), message)
            if not chunks or not chunks[-1].try_add(record, encoded):
                chunks.append(Chunk(next(self._ids), log_id, 0, record, encoded))
            position += len(encoded)
        identity = (f"#bridge/{name}", secrets.token_hex(8), self._now, self._now)
        bounds = (1, len(messages), 0, position, now_ms, now_ms)
        self.tables[Table.LOG].append((log_id, Row((*identity, *bounds, 1), ())))
        self.tables[Table.CHUNK] += [(chunk.row_id, chunk.to_row()) for chunk in chunks]
        self.counts["messages for bridges"] += len(messages)


def _delivery_state(delivery: SavedDelivery) -> DeliveryState:
    if delivery.qos == 2 and delivery.state in RELEASED_STATES:
        return DeliveryState.WAIT_PUBCOMP
    if delivery.qos and (delivery.state in SENT_STATES or delivery.dup):
        return DeliveryState.WAIT_PUBACK if delivery.qos == 1 else DeliveryState.WAIT_PUBREC
    return DeliveryState.QUEUED


def _remote_topic(bridge: Bridge, topic_name: str) -> str | None:
    for rule in bridge.topics:
        if rule.direction != "in" and match(rule.local_prefix + rule.filter, topic_name):
            return rule.remote_prefix + topic_name.removeprefix(rule.local_prefix)
    return None
