"""Explains why a client does or does not receive a topic, from its current state and its recent drops."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import get_args

from broker.config.limits import SMALL_CLIENT_WINDOW
from broker.config.queues import parse_rule
from broker.core.drop_reporter import look_up_drop
from broker.core.service import Name
from broker.core.state import Core
from broker.errors import MqttError
from broker.hook.answers import ALLOWED
from broker.mqtt.client import Client
from broker.mqtt.falling_behind import advise_slow_client, name_disk, waits_for_disk
from broker.mqtt.window import describe_full_window
from broker.operations.admin.bridges import find_links
from broker.operations.admin.drops import DropHistory
from broker.operations.admin.explain_filters import check_groups, describe_matches, describe_no_match
from broker.operations.admin.explain_lockout import add_lockout
from broker.operations.admin.explain_publisher import (
    advise_rule,
    describe_user,
    examine_publisher,
    was_denied_topic,
)
from broker.operations.admin.findings import Finding, Level
from broker.operations.admin.names import NAMES, describe_names
from broker.operations.admin.openapi import STRING, array, record
from broker.operations.admin.routing import API, Field, Json, route
from broker.operations.device_info import describe_device, find_user, is_denied
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.queues.names import QUEUE, STREAM, parse_filter
from broker.queues.service import QueueService
from broker.runtime.diagnostics import describe_duration, quote
from broker.session import queue_limits, room
from broker.session.session import Session
from broker.store.order import Action
from broker.topic.match import match
from broker.topic.name import check_topic_name, split_share
from broker.topic.subscription import Subscription
from broker.transport.http11 import HttpError

MAX_NAMED_FILTERS = 1000
MAX_PACKET_BYTES = 268_435_455
QOS_0_ADVICE = "Reconnect the client. To queue meanwhile, use QoS 1 on both sides or set limits.queue_qos_0."
SUMMARIES = {
    "yes": "The client receives this topic.",
    "later": "The client will receive new messages on this topic later.",
    "no": "The client does not receive this topic.",
}
EXPLANATION = record(
    verdict={**STRING, "enum": list(SUMMARIES)},
    summary=STRING,
    findings=array(
        record(level={**STRING, "enum": get_args(Level)}, code=STRING, text=STRING, advice=STRING)
    ),
    names=NAMES,
)


class Explainer:
    def __init__(self, core: Core, queues: QueueService, history: DropHistory) -> None:
        self._core = core
        self._queues = queues
        self._history = history
        self._rules = [parse_rule(rule) for rule in core.config.queues.rules]
        self._explain_drop = core.publishing.drop_reporter.explain

    @route(
        "GET",
        f"{API}/explain",
        EXPLANATION,
        Field("client", "The client ID, or `$bridge/` and the name of a bridge."),
        Field("topic", "The topic name. Without one, only the connection is explained.", ""),
        Field("qos", "The QoS at which the message is published.", 1, maximum=2),
        Field("size", "The size of its payload in bytes.", 0, maximum=MAX_PACKET_BYTES),
        scope="owner",
    )
    async def explain(self, client: str, topic: str, qos: int, size: int) -> Json:
        """Explain whether an MQTT client would receive a message on a topic. Nothing is published.

        `names` has what the findings mention.
        """
        result = self._explain_topic(client, topic, qos, size) if topic else self._explain_connection(client)
        text = " ".join(each["text"] for each in result["findings"])
        return result | {"names": describe_names(self._list_names(client, topic, text), text)}

    def _list_names(self, client_id: str, topic_name: str, text: str) -> Iterator[Name]:
        core = self._core
        yield Name("client", client_id)
        yield Name("user", find_user(core, client_id) or "")
        yield Name("topic", topic_name)
        session = core.sessions.get(client_id)
        devices = core.access.devices
        denials = filter(None, (devices.denied_writes.of(client_id), devices.denied_reads.of(client_id)))
        topics = [
            *islice(session.subscriptions if session else (), MAX_NAMED_FILTERS),
            *(each.topic for each in denials),
        ]
        yield from (Name("topic", each) for each in topics if quote(each) in text)
        publishers = (each.last_client_id for each in self._history.find(client_id, topic_name).values())
        yield from (Name("client", each) for each in publishers if quote(each) in text)

    def _explain_topic(self, client: str, topic: str, qos: int, size: int) -> Json:
        check_topic_name(topic)
        drops = list(self._recent_drops(client, topic))
        with self._core.access.devices.denied_reads.paused():
            reading = list(self._examine(client, topic, qos, size))
        writing = examine_publisher(self._core, client, topic)
        has_no_filter = any(each.code in ("no_matching_filter", "no_session") for each in reading)
        has_tried = was_denied_topic(self._core, client, topic)
        if writing is not None and has_no_filter and has_tried:
            findings = add_lockout(self._core, client, [*self._last_refusal(client), writing, *drops])
            return _explain_publisher(findings, writing)
        findings = [*self._last_refusal(client), *reading, *drops]
        may_be_publisher = has_no_filter and any(each.code == "not_authorized" for each in reading)
        if writing is not None and (has_tried or may_be_publisher or self._core.config.dynamic_security.file):
            # The verdict is about receiving.
            findings.append(writing if writing.level == "ok" else writing._replace(level="warning"))
        findings += self._last_flood(client)
        findings.sort(key=lambda each: each.code == "connection_refused" and each.level == "warning")
        findings = add_lockout(self._core, client, findings)
        levels = {finding.level for finding in findings}
        verdict = "no" if "problem" in levels else "later" if "delay" in levels else "yes"
        summary = SUMMARIES[verdict]
        if drops and verdict != "no":
            summary += " Some earlier messages were dropped."
        return {"verdict": verdict, "summary": summary, "findings": [each._asdict() for each in findings]}

    def _examine(self, client_id: str, topic_name: str, qos: int, size: int) -> Iterator[Finding]:
        for link in find_links(self._core).values():
            if link.context.source.client_id == client_id:
                from broker.operations.admin.explain_bridge import examine_bridge

                yield from examine_bridge(link, topic_name, qos, size)
                return
        session = self._core.sessions.get(client_id)
        if session is None:
            if self._core.access.find(client_id) is not None:
                raise HttpError(409, f"{quote(client_id)} is not an MQTT client")
            yield self._no_session(client_id)
            return
        matching = [each for each in session.subscriptions.values() if self._selects(each, topic_name)]
        yield from describe_matches(matching) if matching else [describe_no_match(session, topic_name)]
        yield from self._check_overlap(matching)
        yield from (of_roles := self._check_roles(session, topic_name, matching))
        if not any(each.level == "problem" for each in of_roles):
            yield from self._check_permission(session, topic_name)
        sources = {self._log_name(each) or topic_name for each in matching}
        if not any(self._core.router.may_receive(session, each) for each in sources):
            for queue in sorted(sources - {topic_name}):  # queues.rules copies the topic into these
                yield from self._check_permission(session, queue)
        qos = min(qos, max((each.qos for each in matching), default=qos))
        if any(map(self._log_name, matching)):
            yield from check_groups(session, matching)
            yield from _check_log_reader(self._core, session)
        elif matching:
            yield from self._check_delivery(session, Message(topic_name, b"").size + size, qos)
        elif not session.connected:
            yield Finding("warning", "offline", "The client is offline.", "Reconnect the client.")
        yield from self._check_size(session, topic_name, qos, size)
        if not session.connected:
            yield from self._last_departure(client_id)

    def _log_name(self, subscription: Subscription) -> str:
        """Return the queue or stream that a subscription reads, or "" for an ordinary one."""
        unshared = split_share(subscription.topic_filter)[1]
        is_ordinary = unshared.startswith(self._core.config.protocol.dollar_topics)
        if is_ordinary or not self._queues.has_streams or not unshared.startswith((QUEUE, STREAM)):
            return ""
        try:
            return parse_filter(subscription.topic_filter)[0].log_name
        except MqttError:
            return ""

    def _selects(self, subscription: Subscription, topic_name: str) -> bool:
        log_name = self._log_name(subscription)
        if any(log_name == QUEUE + queue and match(each, topic_name) for each, queue in self._rules):
            return True
        return match(log_name or split_share(subscription.topic_filter)[1], topic_name)

    def _check_overlap(self, matching: list[Subscription]) -> Iterator[Finding]:
        count = sum(
            len(each.identifiers) for each in matching if not (each.share_name or self._log_name(each))
        )
        if count > 1 and self._core.config.protocol.overlap == "merge":
            text = f"It gets one copy with {count} Subscription Identifiers, which Node-RED would ignore."
            advice = 'For a copy with each identifier, set protocol.overlap = "per_identifier" and restart.'
            yield Finding("warning", "overlap", text, advice)

    def _check_roles(self, session: Session, topic_name: str, matching: list[Subscription]) -> list[Finding]:
        if not self._core.config.dynamic_security.file:
            return []
        from broker.operations.admin.explain_roles import examine_reading

        return examine_reading(
            self._core, session.client_id, topic_name, [each.topic_filter for each in matching]
        )

    def _check_permission(self, session: Session, topic_name: str) -> Iterator[Finding]:
        core = self._core
        permission = answer = core.router.ask_permission(session, topic_name)
        if permission is ALLOWED:
            answer = core.hooks.can_read.ask(session.client_id, topic_name)
        if answer.is_temporary:
            text = "A hook that decides on access has an outage, so this client gets no new messages."
            yield Finding("problem", "hook_failed", text, "The problem list and the log name the hook.")
        elif permission is not ALLOWED:
            user = describe_user(session.user_name)
            advice = "Change the user_may_receive hook."
            if acl_file := core.config.acl.file:
                advice = advise_rule(acl_file, session.optional.grant, session.user_name, "read", topic_name)
            text = f"The access rules do not let this client ({user}) read {quote(topic_name)}."
            yield Finding("problem", "not_authorized", text, advice)
        elif answer is not ALLOWED:
            text = "A can_read hook denies the client this topic."
            yield Finding("problem", "not_authorized", text, "Change that hook.")

    def _check_delivery(self, session: Session, message_size: int, qos: int) -> Iterator[Finding]:
        """Follow the decisions of `Session.deliver`."""
        client = session.client
        if client is not None:
            yield Finding("ok", "connected", "The client is connected.")
        elif qos or session.context.queue_qos_0:
            text = f"The client is offline, with {_count_messages(session.queued_count)} queued."
            yield Finding("delay", "offline", text, "Reconnect the client without Clean Start.")
        else:
            text = "The client is offline, and deliveries at QoS 0 are not queued."
            yield Finding("problem", "offline", text, QOS_0_ADVICE)
            return
        if client is None or qos:
            yield from self._check_queue(session, message_size + session.context.overhead)
        elif client.full:
            text = f"The client is behind: {self._explain_drop('outbound_full')}."
            yield _drop_finding("problem", "outbound_full", text)
        if not self._core.budget.allows(Action.KEEP_QOS_0):
            yield _drop_finding("warning", "memory", "The broker is short of memory.")

    def _check_queue(self, session: Session, cost: int) -> Iterator[Finding]:
        context = session.context
        if session.can_send and not session.backlog_bytes:
            return
        too_many = session.queued_count >= queue_limits.maximum_count(session)
        if too_many or session.backlog_bytes + cost > session.limit_bytes:
            policy = context.queue_full
            slows = room.may_overflow(session, Message("", qos=1))
            evicts = policy == "drop_oldest" and cost <= session.limit_bytes
            is_at_maximum = too_many or session.backlog_bytes + cost > queue_limits.maximum_bytes(session)
            code = "queue_full" if is_at_maximum else queue_limits.drop_reason(session, 0)
            state = "is full" if is_at_maximum else "cannot grow"
            text = f"Its queue {state} ({session.describe_full_limit(cost)}, limits.queue_full = {policy})"
            text += f"{describe_full_window(self._core, session.client_id)}."
            yield _drop_finding("delay" if slows or evicts else "problem", code, text)
        elif session.connected and not session.can_send:
            yield _slow_client(self._core, session)

    def _check_size(self, session: Session, topic_name: str, qos: int, size: int) -> Iterator[Finding]:
        packet_size = _packet_size(session, topic_name, qos, size)
        broker_maximum = self._core.config.limits.maximum_packet_size
        if packet_size > broker_maximum:
            text = f"The broker accepts packets of up to {broker_maximum} bytes, and this has {packet_size}."
            yield Finding("problem", "packet_too_large", text, "Raise limits.maximum_packet_size.")
        client = session.client
        if isinstance(client, Client) and (maximum := client.options.maximum_packet_size):
            text = f"The client accepts packets of up to {maximum} bytes"
            if packet_size > maximum:
                yield _drop_finding("problem", "packet_too_large", f"{text}, and this has {packet_size}.")
            else:
                yield Finding("ok", "size_limit", f"{text}.")

    def _explain_connection(self, client_id: str) -> Json:
        core = self._core
        client = core.access.find(client_id)
        session = core.sessions.get(client_id)
        findings = list(self._last_refusal(client_id))
        if client is not None:
            visit = client.describe_visit()
            text = (
                f"It connected {self._ago(visit.connected_at)} from {visit.address}, and was last active "
                f"{self._ago(visit.active_at)}. It has published {_count_messages(visit.received)}, "
                f"and was sent {visit.sent}."
            )
            findings += [Finding("ok", "connected", text), *self._last_departure(client_id)]
            if session is not None and session.queued_count and describe_full_window(core, client_id):
                findings.append(_slow_client(core, session))
        elif session is None:
            findings.append(self._no_session(client_id))
        else:
            text = f"The client is offline, with {_count_messages(session.queued_count)} queued."
            findings += [*self._last_departure(client_id), Finding("delay", "offline", text)]
        verdict = "yes" if client is not None else "no" if findings[0].level == "problem" else "later"
        findings = add_lockout(core, client_id, findings)
        if verdict == "later" and findings[0].level == "problem":
            verdict = "no"
        summary = "The client is connected." if client is not None else "The client is not connected."
        findings += [*self._last_flood(client_id), *self._denials(client_id)]
        if is_denied(core, client_id):
            summary += " It has been denied a topic."
        return {"verdict": verdict, "summary": summary, "findings": [each._asdict() for each in findings]}

    def _ago(self, moment: float) -> str:
        return f"{describe_duration(max(0.0, self._core.clock() - moment))} ago"

    def _no_session(self, client_id: str) -> Finding:
        text = f"{quote(client_id)} is not connected and has no stored session."
        advice = (
            "To keep a session while offline, connect without Clean Start and, in MQTT 5, with a Session "
            "Expiry Interval."
        )
        departure = next(self._last_departure(client_id), None)
        if self._core.stats.refusals.last_of(client_id) is not None:
            advice = ""
        if departure is not None:
            text = f"{departure.text} It has no stored session."
        elif advice:
            advice = "Check the client ID. `pybroker ctl refused` also lists failed TLS handshakes."
        return Finding("problem", "no_session", text, advice)

    def _denials(self, client_id: str) -> Iterator[Finding]:
        devices = self._core.access.devices
        for action, table in (("publish to", devices.denied_writes), ("read", devices.denied_reads)):
            if denial := table.of(client_id):
                last = f"{quote(denial.topic)} {self._ago(denial.time)}"
                text = f"It was not allowed to {action} {last} (denials in all: {denial.total})."
                if denial.is_current and is_denied(self._core, client_id):
                    has_roles = self._core.config.dynamic_security.file
                    advice = "Correct its topic" + ("." if has_roles else ", or see `pybroker ctl rules`.")
                    yield Finding("problem", "denied", text, advice)
                    yield from self._name_role(
                        client_id, denial.topic, is_write=table is devices.denied_writes
                    )
                else:
                    yield Finding("warning", "denied", text)

    def _name_role(self, client_id: str, topic_name: str, *, is_write: bool) -> Iterator[Finding]:
        if self._core.config.dynamic_security.file:
            from broker.operations.admin.explain_roles import examine_receiving, examine_writing

            yield (examine_writing if is_write else examine_receiving)(self._core, client_id, topic_name)

    def _last_departure(self, client_id: str) -> Iterator[Finding]:
        if departure := self._core.access.devices.history.last_departure(client_id):
            yield Finding("ok", "left", f"It last left {self._ago(departure.left_at)}: {departure.reason}.")

    def _last_flood(self, client_id: str) -> Iterator[Finding]:
        if count := self._core.access.devices.floods.get(client_id):
            text = f"It named no Receive Maximum, and last left with {count} messages unacknowledged."
            advice = "If the client is small or slow, send it fewer at once: "
            if self._core.config.limits.default_receive_maximum > SMALL_CLIENT_WINDOW:
                advice += f"set limits.default_receive_maximum = {SMALL_CLIENT_WINDOW} and restart."
            else:
                text += " Its window had grown, because it fell behind live messages."
                advice += (
                    "narrow its subscriptions, or limit every client with limits.outbound_receive_maximum = "
                    f"{SMALL_CLIENT_WINDOW} (max_inflight_messages in a mosquitto.conf)."
                )
            yield Finding("warning", "flooded", text, advice)

    def _last_refusal(self, client_id: str) -> Iterator[Finding]:
        refusal = self._core.stats.refusals.last_of(client_id)
        if refusal is None:
            return
        times = f" {refusal.times} times, most recently" if refusal.times > 1 else ""
        text = (
            f"A connection with this client ID was refused{times} {self._ago(refusal.time)}, "
            f"from {refusal.address}: {refusal.text}."
        )
        device = describe_device(self._core, client_id)
        if device is not None and device.state == "refused":
            yield Finding(
                "problem",
                "connection_refused",
                text,
                "If that cause remains, remove it. Then connect the client again.",
            )
        else:
            yield Finding("warning", "connection_refused", text)

    def _recent_drops(self, client_id: str, topic_name: str) -> Iterator[Finding]:
        for reason, drops in self._history.find(client_id, topic_name).items():
            last = f"{self._core.clock() - drops.last_at:.0f} s ago"
            if look_up_drop(reason).stage == "admission":
                last += f" from {quote(drops.last_client_id)}"
            cause = self._explain_drop(reason)
            text = f"Dropped {_count_messages(drops.count)} on this topic, most recently {last}: {cause}."
            yield _drop_finding("warning", reason, text)


def _explain_publisher(findings: list[Finding], writing: Finding) -> Json:
    """Answer for a client that publishes to the topic and does not subscribe, so it needs no read rule."""
    is_denied_now = writing.level == "problem"
    summary = (
        "The client may not publish to this topic." if is_denied_now else "The client was denied this topic."
    )
    summary += " It does not subscribe to it."
    return {"verdict": "no", "summary": summary, "findings": [each._asdict() for each in findings]}


def _drop_finding(level: Level, reason: str, text: str) -> Finding:
    return Finding(level, reason, text, look_up_drop(reason).advice)


def _count_messages(count: int) -> str:
    return "1 message" if count == 1 else f"{count} messages"


def _packet_size(session: Session, topic_name: str, qos: int, payload_size: int) -> int:
    """Return the size of a PUBLISH without properties [MQTT5 3.3]."""
    properties_size = 1 if session.version is Version.MQTT_5 else 0
    remaining = 2 + len(topic_name.encode()) + (2 if qos else 0) + properties_size + payload_size
    return 1 + (remaining.bit_length() + 6) // 7 + remaining


def _slow_client(core: Core, session: Session) -> Finding:
    full_window = describe_full_window(core, session.client_id)
    text = (
        f"The client is behind, with {_count_messages(session.inflight.used_slots)} unacknowledged "
        f"and {session.queued_count} queued{full_window}."
    )
    advice = f"{advise_slow_client(has_full_window=bool(full_window))}."
    if waits_for_disk(session):
        advice = f"At this moment its messages wait for {name_disk(core)}, so the client may not be at fault."
    return Finding("delay", "slow_client", text, advice)


def _check_log_reader(core: Core, session: Session) -> Iterator[Finding]:
    if not session.connected:
        text = "The client is offline. The queue or stream keeps messages within its retention limits."
        yield Finding("delay", "offline", text, "Reconnect the client.")
    elif session.can_send:
        yield Finding("ok", "connected", "The client is connected.")
    else:
        yield _slow_client(core, session)
