"""Keep one bridge connected and subscribed, and report its state."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Iterator
from functools import partial
from typing import Final

from broker.bridge.backlog import BridgeBacklog
from broker.bridge.cleared import ClearedValues
from broker.bridge.context import RETAIN, BridgeContext, log
from broker.bridge.dialer import Dialer, load_tls_files
from broker.bridge.outbox import Outbox
from broker.bridge.receiver import Receiver, doubt_received
from broker.bridge.requests import Requests
from broker.bridge.rules import plan_subscriptions
from broker.bridge.sender import Sender
from broker.bridge.set_aside import SetAside
from broker.config.bridge import Bridge
from broker.core.bridge_states import publish_bridge_state
from broker.core.state import Core
from broker.core.store_identity import IDENTITY_PROPERTY
from broker.errors import BrokerError, ReasonCode
from broker.outgoing.mqtt import ConnectRefused, OutgoingConnection, ServerLimits, describe_reason
from broker.outgoing.mqtt.connection import FIRST_FAILURE_CODE
from broker.packet.packets import Publish, SubscribeRequest
from broker.queues.storage import Logs
from broker.runtime.backoff import Backoff
from broker.runtime.diagnostics import quote
from broker.runtime.futures import cancel_and_wait, start_task
from broker.runtime.timing import sleep

STABLE_SECONDS: Final = 10.0  # a connection that lasts this long resets the back-off
NO_RETAINED: Final = 2  # a value of Retain Handling
TICK_SECONDS: Final = 0.25
BEHIND_SECONDS: Final = 60.0  # a backlog that takes longer at the link's pace is a problem
QUICK_RETRY_SECONDS: Final = 1.0  # from the start of a connection that a packet may have ended to the next
RECONNECT_SECONDS: Final = 10.0  # the bridge's own reconnection counts as an outage if it takes longer


class Link:
    def __init__(self, core: Core, logs: Logs, settings: Bridge) -> None:
        if settings.ca or settings.certificate or settings.ciphers:
            load_tls_files(settings)  # report unreadable files before the broker starts
        self._core = core
        self._settings = settings
        self.context = context = BridgeContext(core, settings)
        core.access.reserved_client_ids.add(context.source.client_id)
        self.backlog = BridgeBacklog(context, logs)
        self.differences = self.backlog.differences
        self._cleared_values = ClearedValues(context, self.differences)
        self.set_aside = SetAside(context, logs, self.backlog)
        self.outbox = Outbox(context, self.backlog, self.set_aside)
        self._requests = Requests(context)
        self._dialers = [Dialer(context, url) for url in (settings.address, *settings.fallback_addresses)]
        self.address = self._dialers[0].address  # of the current or last connection
        self.limits = ServerLimits()  # likewise
        self.changed_at = core.clock()  # when the link last came up or went down
        self.connections = 0
        self._is_loaded = False
        self._needs_retained = False  # the remote broker may have lost or missed some
        self._unconfirmed_topics: set[str] = set()  # of the previous sender
        self._may_blame_packet = False

    def gauges(self) -> dict[str, int]:
        context = self.context
        backlog = self.backlog.log
        return {
            "connected": int(context.is_connected),
            "connections": self.connections,
            "sent": context.sent,
            "received": context.received,
            "queued": 0 if backlog is None else self.backlog.progress.unfinished(backlog),
            "queued_bytes": 0 if backlog is None else backlog.size,
            "retrying": len(self.outbox.retries.histories),
            "set_aside": len(self.set_aside),
            "pace": round(self.outbox.pace.rate) if self.outbox.pace.is_limited else 0,
        }

    def problems(self) -> Iterator[str]:
        """Yield what an operator should know, each as the predicate of a sentence about the bridge."""
        context = self.context
        gauges = self.gauges()
        if not context.is_connected:
            cause = context.last_error or "it is still connecting"
            yield f"is not connected, with {_count_messages(gauges['queued'])} waiting: {cause}"
        elif histories := self.outbox.retries.histories:
            flight, history = next(iter(histories.items()))
            first = f"the first on {quote(flight.topic_name)}: {history.reason}"
            yield f"is retrying {_count_messages(len(histories))}, {first}"
        elif unanswered := self.outbox.find_overdue():
            yield f"gets no acknowledgement for a message on {quote(unanswered.topic_name)}"
        if context.is_connected and 0 < gauges["pace"] * BEHIND_SECONDS < gauges["queued"]:
            limit = "the remote broker's limit" if self.outbox.pace.is_slowed else "bridges.maximum_rate"
            yield f"has {gauges['queued']} messages waiting, and sends {gauges['pace']} a second ({limit})"
        if problem := context.identity.describe_problem():
            yield problem
        if problem := self.outbox.retain_support.describe_problem():
            yield problem
        if problem := self.differences.describe_problem():
            yield problem
        yield from self._requests.problems()
        if context.incoming_problem:
            yield context.incoming_problem
        for topic_filter, reason in context.refused_filters.items():
            yield f"cannot subscribe to {quote(topic_filter)}: {reason}"
        if gauges["set_aside"]:
            yield f"has set {_count_messages(gauges['set_aside'])} aside"

    def explain_refusal(self, topic_filter: str) -> str:
        """Return why the remote broker refuses a filter, or ""."""
        reason = self.context.refused_filters.get(topic_filter)
        return reason or self._requests.find_reason(_name_subscription(topic_filter))

    async def start(self) -> None:
        self.context.load_identity()
        self.backlog.load()
        self.set_aside.load()
        await self._load_doubts()
        if problem := self.differences.describe_problem():
            log.warning("bridge %s %s", self._settings.name, problem)
        try:
            await self._load_progress()
        except BrokerError as error:  # each attempt to connect tries again
            self.context.warn("connection", f"cannot read the backlog: {error}")
        await self._publish_local_state()

    async def _load_doubts(self) -> None:
        """Act on the marks from `store/reopening.py`. They are removed last, in case of a crash."""
        context = self.context
        state = json.loads(self._core.notes.get(context.note_key) or b"{}")
        is_rewound = state.pop("copied", False)
        delayed_filters = state.pop("delayed", [])
        await self.differences.load(is_rewound=is_rewound, delayed_filters=delayed_filters)
        if is_rewound:
            self.backlog.progress.doubt_ids()
            doubt_received(context)
        if is_rewound or delayed_filters:
            self._core.notes.put(context.note_key, json.dumps(state).encode())

    async def _load_progress(self) -> None:
        if self._is_loaded:
            return
        if (backlog := self.backlog.log) is not None:
            await self.backlog.progress.load(backlog)
        self.backlog.progress.save()  # after a salvage, the old note may refer to offsets that are free again
        self._is_loaded = True

    async def run(self) -> None:
        """Connect again and again, until cancelled."""
        settings = self._settings
        backoff = Backoff(settings.retry_delay, max(settings.retry_delay, settings.maximum_retry_delay))
        while True:
            self._may_blame_packet = False
            for dialer in self._dialers:
                connections = self.connections
                began = self._core.clock()
                # In its own task, because a failing TaskGroup can swallow the cancellation of its parent.
                attempt = start_task(self._attempt(dialer))
                try:
                    await asyncio.shield(attempt)
                finally:
                    await cancel_and_wait([attempt])
                    if self.connections > connections:
                        await self.backlog.trim()
                        await self._publish_local_state()
                if self.connections > connections:
                    if self._core.clock() - began >= STABLE_SECONDS:
                        backoff.reset()
                    break
                if self.context.is_online and dialer.address == self.address:
                    self._go_offline()
                    await self.backlog.trim()
            if self._may_blame_packet:
                await sleep(min(settings.retry_delay, began + QUICK_RETRY_SECONDS - self._core.clock()))
            else:
                await sleep(backoff.next_delay())

    async def _attempt(self, dialer: Dialer) -> None:
        """Use one connection until it ends, and log why."""
        context = self.context
        connections = self.connections
        try:
            await self._load_progress()
            await self._record_filters()
            connection = await dialer.dial()
            context.is_online &= self._core.clock() - self.changed_at <= RECONNECT_SECONDS
            self._needs_retained |= self._may_lack_retained(connection, dialer)
            self.address = dialer.address
            self.limits = connection.limits
            await self._serve(connection, dialer)
        except* (BrokerError, OSError) as errors:
            error = errors.exceptions[0]
            what = "lost the connection to" if self.connections > connections else "cannot connect to"
            cause = str(error) or type(error).__name__
            reason_code = error.reason_code if isinstance(error, ConnectRefused) else None
            if reason_code == ReasonCode.UNSUPPORTED_PROTOCOL_VERSION and context.is_v5:
                cause += '; try version = "3.1.1"'
            elif isinstance(error, ssl.SSLCertVerificationError):
                cause += "; check the host name and bridges.ca"
            elif self.connections == 0 and isinstance(error, ConnectionResetError):
                cause += "; check whether that port uses TLS"
            context.warn("connection", f"{what} {dialer.address}: {cause:.300}")
        except* Exception:
            log.exception("bridge %s: unexpected error", self._settings.name)

    def _go_offline(self) -> None:
        """Treat the time since the last connection as an outage. This may be repeated."""
        self.context.is_online = False
        self.backlog.close()
        if not self._settings.queue_offline:
            self.outbox.discard()

    def _may_lack_retained(self, connection: OutgoingConnection, dialer: Dialer) -> bool:
        """Return True if the broker behind a new connection should get all retained messages."""
        has_session = connection.connack.session_present
        if self.context.is_online and dialer.address == self.address:
            return not (has_session or self._settings.clean_start)
        return not (has_session and self._settings.queue_offline)

    async def _record_filters(self) -> None:
        """Store new filters before subscribing, so that a later run with other rules can unsubscribe."""
        context = self.context
        stored = json.loads(self._core.notes.get(context.note_key) or b"{}")
        known = set(stored.get("in", ()))
        new = [rule.subscription for rule in context.incoming_rules.all if rule.subscription not in known]
        if new:
            stored["in"] = [*stored.get("in", ()), *new]
            self._core.notes.put(context.note_key, json.dumps(stored).encode())
            await self._core.journal.drain(STABLE_SECONDS)

    async def _serve(self, connection: OutgoingConnection, dialer: Dialer) -> None:
        context = self.context
        sender = None
        follows_outage = not context.is_online
        try:
            receiver = Receiver(context, connection, self.differences)
            if not connection.connack.session_present:
                self.outbox.forget_session()
                receiver.forget_session()
                self._warn_about_lost_session()
            await self._check_remote_store(connection, dialer.store_key)
            if follows_outage:
                self._go_offline()  # a restart or a slow reconnection may have left a backlog
            context.is_online = True
            self._set_connected(True)
            log.info("bridge %s: connected to %s", self._settings.name, self.address)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(_raise_when_ended(connection))
                tasks.create_task(receiver.run())
                await self._publish_local_state()
                await self._publish_remote_state(connection)
                self.differences.expect_values()
                await self._subscribe(connection, receiver, two_way=False)
                await self._synchronize(connection, follows_outage)
                self.differences.begin_fetch()
                sender = Sender(context, self.outbox, connection)
                sender.start()
                tasks.create_task(self._tick(sender))
                # Subscribing fetches retained messages, which must not replace newer ones in the backlog.
                await sender.caught_up
                self.differences.record_sent(self._held_up_topics())
                await self._subscribe(connection, receiver, two_way=True)
                arrival = tasks.create_task(self._wait_for_fetched_messages(receiver))
                tasks.create_task(self._watch_fetch(connection, receiver, arrival))
                while self._requests.problems():
                    await sleep(TICK_SECONDS)
                    await self._requests.retry_forbidden(connection)
        finally:
            self._set_connected(False)
            self.differences.end_fetch(is_complete=False)
            ending = connection.ended.result() if connection.ended.done() else None
            if ending is not None:
                context.identity.record_ending(ending)
            may_blame_request = self._requests.finish(ending)
            may_blame_message = sender is not None and sender.stop(is_explained=may_blame_request)
            self._may_blame_packet = may_blame_request or may_blame_message
            if sender is None or not sender.has_timed_out:
                self._go_offline()
            else:  # a broker that has discarded messages may have discarded these too
                self._unconfirmed_topics = sender.unconfirmed_topics
            await connection.close(send_will=bool(context.state_topic))

    def _warn_about_lost_session(self) -> None:
        context = self.context
        has_connected = "out" in json.loads(self._core.notes.get(context.note_key) or b"{}")
        if has_connected and context.incoming_rules.all and not self._settings.clean_start:
            context.warn(
                "session",
                f"{self.address} has no session for the ClientID {quote(context.identity.client_id)}, "
                "so incoming messages since the last connection may be lost",
            )

    async def _check_remote_store(self, connection: OutgoingConnection, key: str) -> None:
        """Notice that a remote pybroker has another store than at the last connection to its address."""
        pairs = connection.connack.properties.get("user_property", ())
        identity = dict(pairs).get(IDENTITY_PROPERTY, "").encode()
        known = self._core.notes.get(key)
        if not identity or identity == known:
            return
        if known is not None:
            self.context.warn("restored", f"the store of {self.address} was restored or replaced")
            doubt_received(self.context)
            await self.differences.doubt_remote_values()
            if not self.differences.is_outdated:  # otherwise this end may be the older one
                self._needs_retained = True
        self._core.notes.put(key, identity)

    def _set_connected(self, is_connected: bool) -> None:
        context = self.context
        context.is_connected = is_connected
        context.incoming_problem = ""
        context.refused_filters.clear()
        context.granted_filters.clear()
        self.connections += is_connected
        self.changed_at = self._core.clock()

    def _held_up_topics(self) -> Iterator[str]:
        """Yield the local two-way topics whose retained messages the remote broker has yet to accept."""
        for flight in self.backlog.progress.flights.values():
            target = self.context.incoming_rules.translate(flight.topic_name)
            if target is not None and flight.record.message.client_id == RETAIN:
                yield target.topic_name

    async def _wait_for_fetched_messages(self, receiver: Receiver) -> None:
        """Afterwards, a remote message that brings back a replaced value counts as new."""
        if any(rule.is_two_way for rule in self.context.incoming_rules.all):
            await receiver.wait_until_quiet()
        self.differences.forget_replaced()

    async def _watch_fetch(
        self, connection: OutgoingConnection, receiver: Receiver, arrival: asyncio.Task[None]
    ) -> None:
        while not receiver.fetches.is_over:
            await sleep(TICK_SECONDS)
        arrival.cancel()  # a busy link is never quiet
        self.differences.end_fetch(is_complete=True)
        subscribe = partial(self._subscribe_to, connection, receiver, fetches_own=False)
        await self._cleared_values.find(connection, receiver.fetches, subscribe)

    async def _tick(self, sender: Sender) -> None:
        while True:
            await sleep(TICK_SECONDS)
            sender.tick()
            await self.backlog.trim()
            await self.backlog.add_left_out()

    async def _publish_local_state(self) -> None:
        context = self.context
        if context.local_state_topic:
            await publish_bridge_state(
                self._core,
                self.backlog.state_source,
                context.local_state_topic,
                is_connected=context.is_connected,
            )

    async def _publish_remote_state(self, connection: OutgoingConnection) -> None:
        if topic_name := self.context.state_topic:
            limits = connection.limits
            retain = self._settings.retain and limits.retain_available
            publish = partial(
                connection.publish, Publish(topic_name, b"1", min(1, limits.maximum_qos), retain)
            )
            await self._requests.make(connection, {f"publish its state on {topic_name!r}": publish})

    async def _subscribe(self, connection: OutgoingConnection, receiver: Receiver, two_way: bool) -> None:
        """Subscribe even if the session exists, which also fetches the current retained messages."""
        all_rules = self.context.incoming_rules.all
        rules = [rule for rule in all_rules if rule.is_two_way == two_way]
        if rules:
            await receiver.take_backlog()
        fetches_own = two_way and self.differences.is_outdated
        requested: dict[str, int] = {}
        while missing := [
            each for each in plan_subscriptions(rules).items() if each not in requested.items()
        ]:
            # One filter in each packet, because some services limit their number.
            requests = {
                _name_subscription(topic_filter): partial(
                    self._subscribe_to, connection, receiver, topic_filter, qos, fetches_own
                )
                for topic_filter, qos in missing
            }
            await self._requests.make(connection, requests)
            requested.update(missing)
            # The remote broker may still allow the filters inside one that it has refused.
            rules = [rule for rule in rules if not self.explain_refusal(rule.subscription)]
        if connection.connack.session_present:  # it may have a filter that a wider one now replaces
            others = plan_subscriptions([rule for rule in all_rules if rule.is_two_way != two_way])
            await self._unsubscribe(connection, {rule.subscription for rule in rules} - {*requested, *others})

    async def _unsubscribe(self, connection: OutgoingConnection, filters: set[str]) -> None:
        requests = {f"unsubscribe from {each!r}": partial(connection.unsubscribe, [each]) for each in filters}
        await self._requests.make(connection, requests)
        self._requests.give_up(requests)  # the Receiver refuses a message that no rule lets in

    async def _subscribe_to(
        self,
        connection: OutgoingConnection,
        receiver: Receiver,
        topic_filter: str,
        qos: int,
        fetches_own: bool,
    ) -> None:
        no_local = not topic_filter.startswith("$share/")  # [MQTT-3.8.3-4]
        request = partial(SubscribeRequest, topic_filter, qos, retain_as_published=True)
        requests = [request(no_local=no_local)]
        if fetches_own and no_local:
            # No Local can hide the retained messages that this bridge sent. So subscribe without it, and
            # replace that subscription in the same packet. With 3.1.1, pybroker takes a repeat to mean that.
            lasting = request(no_local=True, retain_handling=NO_RETAINED)
            requests = [request(no_local=False), lasting]
            if self.context.is_v5:  # mosquitto 2.0 keeps the options of a filter's first subscription
                await connection.subscribe([lasting])
            else:  # without Retain Handling, both fetch
                receiver.fetches.begin(topic_filter)
        answer = await connection.subscribe(requests, receiver.fetches.begin(topic_filter))
        if answer.reason_codes[0] >= FIRST_FAILURE_CODE:
            reason = describe_reason(answer.reason_codes[0], answer.properties)
            self.context.refused_filters[topic_filter] = reason
            self.context.warn("subscribe", f"cannot subscribe to {quote(topic_filter)}: {reason}")
        else:
            self.context.granted_filters[topic_filter] = qos

    async def _synchronize(self, connection: OutgoingConnection, follows_outage: bool) -> None:
        """Bring the remote broker up to date after an outage, a new session or a change of the rules."""
        context = self.context
        settings = self._settings
        current = {
            "in": [rule.subscription for rule in context.incoming_rules.all],
            "out": [f"{rule.topic_filter} {rule.new_prefix}" for rule in context.outgoing_rules.all],
        }
        previous = json.loads(self._core.notes.get(context.note_key) or b"{}")
        if connection.connack.session_present and self._core.notes.durable and "out" not in previous:
            self.differences.mark_outdated()  # the store that knew this session is lost
        retain = settings.retain and connection.limits.retain_available
        self.backlog.open()
        if retain and (self._needs_retained or previous.get("out") != current["out"]):
            await self.backlog.add_retained()
        elif retain and self._unconfirmed_topics:
            await self.backlog.add_retained(self._unconfirmed_topics)
        self._unconfirmed_topics = set()
        self._needs_retained = False
        if follows_outage:
            await self.backlog.add_changed()
        else:
            self.backlog.forget_changes()
        await self._core.journal.drain(STABLE_SECONDS)
        await self._unsubscribe(connection, set(previous.get("in", ())).difference(current["in"]))
        if current != previous:
            self._core.notes.put(context.note_key, json.dumps(current).encode())


def _name_subscription(topic_filter: str) -> str:
    return f"subscribe to {topic_filter!r}"


def _count_messages(count: int) -> str:
    return "1 message" if count == 1 else f"{count} messages"


async def _raise_when_ended(connection: OutgoingConnection) -> None:
    raise await connection.wait_ended()
