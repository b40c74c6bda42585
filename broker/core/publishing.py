"""The publish pipeline: the one way for a message to enter routing.

`admit` decides whether the sender may publish: topic and payload checks, `may_publish`, `on_publish` and
`on_publish_received`. `commit` takes the message: `on_accepted`, store and quota checks, `on_taken`, sinks,
retained storage, routing and flow control. For QoS 2, `hold` and `release` are the two halves of `commit`.

    Origin    admit                  on_accepted   Refusal in commit
    client    yes                    yes           raised
    will      hooks only, uncached   no            reported; still routed
    program   no                     no            raised
    sys       no                     no            reported; still routed

In a cluster, a `MessageForwarder` retains and routes the messages of every origin except sys.

These methods run for every message, so they return an awaitable only when a hook has to wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final

from broker.config import Config
from broker.core.access import Access
from broker.core.cluster import MessageForwarder
from broker.core.fan_out import FanOut
from broker.core.receipt import MATCHED, UNMATCHED, Receipt, combine_holds, combine_receipts
from broker.core.router import Router
from broker.core.sink import TopicSink
from broker.core.source import Source
from broker.drop_log import DropLog
from broker.errors import (
    AcknowledgeOnly,
    MqttError,
    PayloadFormatInvalid,
    QuotaExceeded,
    ReasonCode,
    TopicNameInvalid,
)
from broker.hook.base import ClientInfo, Hold
from broker.hook.hooks import Hooks
from broker.hook.validation import combine_futures, future_error
from broker.packet.message import NEVER_ROUTED, Message
from broker.packet.packets import NO_PROPERTIES, Properties
from broker.session.admission import check_room, needs_check
from broker.session.flow_control import Backlog
from broker.session.manager import SessionManager
from broker.session.session import Session
from broker.store.journal import FutureWaiter, Journal
from broker.topic.match import match
from broker.topic.name import check_topic_name, levels
from broker.topic.subscription import Subscription
from broker.topic.tree import Route

Sinks = tuple[TopicSink, ...]

NO_SINKS: Final[Sinks] = ()
BRIDGE_STATE_FILTER: Final = "$SYS/broker/connection/+/state"  # a mosquitto bridge reports its state here
MAX_UTF8_BYTES_PER_CHARACTER: Final = 4
MAX_CACHED_TOPICS: Final = 10_000
MAX_CACHED_TOPIC_LENGTH: Final = 300


class PublishPipeline:
    """Applies the rules of publishing. Refusals raise MqttError."""

    def __init__(
        self,
        *,
        config: Config,
        hooks: Hooks,
        access: Access,
        router: Router,
        journal: Journal,
        sessions: SessionManager,
        drop_log: DropLog,
        flush_pending: Callable[[], None],
    ) -> None:
        self._limits = config.limits
        self._protocol = config.protocol
        self._hooks = hooks
        self._access = access
        self._router = router
        self._tree = router.tree
        self._journal = journal
        self._sessions = sessions
        self._context = sessions.context
        self._flow = sessions.context.flow
        self._overflowed = self._flow.overflowed
        self._drop_log = drop_log
        self._flush_pending = flush_pending
        self._has_commit_hooks = hooks.has_on_accepted or hooks.has_on_taken or hooks.has_store_retained
        self._always_in_steps = self._has_commit_hooks
        self._has_store = journal.has_store
        # A topic with at most this many characters cannot exceed either limit.
        self._short_topic_length = min(
            self._limits.maximum_topic_levels - 1,
            self._limits.maximum_topic_bytes // MAX_UTF8_BYTES_PER_CHARACTER,
        )
        self._sinks: list[TopicSink] = []
        self._sinks_by_topic: dict[str, Sinks] = {}  # a cache
        self.sinks_watch_ordinary_topics = False
        # One future for each slowed publisher, however many messages it sends meanwhile.
        self._throttles: dict[Source, asyncio.Future[Any]] = {}
        # Subscribers that the program reads. Its own `publish` must not wait for them.
        self.program_backlogs: set[Backlog] = set()
        self._forwarder: MessageForwarder | None = None
        self._will_append_ids: dict[Source, str] = {}  # of the wills that are being committed

    def set_forwarder(self, forwarder: MessageForwarder) -> None:
        """Send all further messages through a cluster."""
        self._forwarder = forwarder
        self._always_in_steps = True

    # ---- the whole path

    async def publish(self, source: Source, message: Message) -> Receipt:
        """Admit and commit a new message, and wait until it may be acknowledged.

        The refusal of a client's message is logged and counted here, and then raised.
        """
        self._flush_pending()
        self._journal.check_open()
        try:
            check_topic_name(message.topic_name)
            if message.properties is not NO_PROPERTIES or self._limits.message_expiry_interval:
                self.start_expiry(message)
            if source.origin == "client":
                admitted = self.admit(source, message)
                message = admitted if isinstance(admitted, Message) else await admitted
            result = self.commit(source, message)
            receipt = result if isinstance(result, Receipt) else await result
        except MqttError as refusal:
            if source.origin != "client":
                raise
            self.report_refusal(source, message, refusal)
            if not isinstance(refusal, AcknowledgeOnly):
                raise
            receipt = self.duplicate_receipt()
        if receipt is not MATCHED and receipt is not UNMATCHED:
            await self.wait_for(source, receipt, message.qos)
        return receipt

    async def wait_for(self, source: Source, receipt: Receipt, qos: int) -> None:
        """Wait until a committed message may be acknowledged."""
        hold = receipt.hold or Hold()
        if qos:
            try:
                await self._journal.wait_committed(receipt.batch, receipt.message)
                if hold.acknowledgement is not None:
                    await asyncio.shield(hold.acknowledgement)
            except Exception:
                if source.origin == "client":
                    self.revoke(source, receipt.message)
                raise
        if hold.reading is not None:
            await asyncio.shield(hold.reading)
        if receipt.throttle is not None:
            await asyncio.shield(receipt.throttle)

    async def publish_will(self, source: Source, message: Message, append_id: str = "") -> None:
        """Publish a will if the hooks allow it. Its topic and payload were checked at CONNECT.

        In a cluster, wait until it is stored. See `MessageForwarder.submit` for *append_id*.
        """
        self.start_expiry(message)
        info = source.info
        if self._hooks.checks_publish and info is not None:
            try:
                message = await self._admit_will(source, info, message)
            except MqttError as refusal:
                self.report_refusal(source, message, refusal)
                return
        self._will_append_ids[source] = append_id
        try:
            result = self.commit(source, message)
            receipt = result if isinstance(result, Receipt) else await result
        finally:
            self._will_append_ids.pop(source, None)
        if receipt.hold is not None and receipt.hold.acknowledgement is not None:
            await asyncio.wait([receipt.hold.acknowledgement])

    def start_expiry(self, message: Message) -> None:
        """Start the message's expiry now, capped by `limits.message_expiry_interval`."""
        maximum = self._limits.message_expiry_interval
        interval = message.properties.get("message_expiry_interval")
        if maximum and (interval is None or interval > maximum):
            interval = maximum
            message.properties = {**message.properties, "message_expiry_interval": maximum}
        if interval is not None:
            message.expires_at = self._context.clock() + interval

    # ---- admit

    def admit(
        self,
        source: Source,
        message: Message,
        inspected: Message | Awaitable[Message] | MqttError | None = None,
    ) -> Message | Awaitable[Message]:
        """Check a client's message, and return it as the hooks have changed it.

        *inspected* is the result or error of `Hooks.inspect_publish`, if the fast lane has called it already.
        """
        topic_name = message.topic_name
        if topic_name[0] == "$" or len(topic_name) > self._short_topic_length:
            self.check_topic(topic_name)
        if message.properties is not NO_PROPERTIES:
            self.check_payload(message.payload, message.properties)
        if not self._hooks.checks_publish:
            return message
        info = source.info
        assert info is not None
        if (self.sinks_watch_ordinary_topics or topic_name[0] == "$") and self._stands_for_others(topic_name):
            return self._run_hooks_per_topic(source, info, message)
        if self._access.permissions is not None:
            self._access.permissions.check(info, topic_name)
        if inspected is None:
            return self._hooks.inspect_publish(info, message) if self._hooks.inspects_publish else message
        if isinstance(inspected, MqttError):
            raise inspected
        return inspected

    async def _admit_will(self, source: Source, info: ClientInfo, message: Message) -> Message:
        if self._stands_for_others(message.topic_name):
            return await self._run_hooks_per_topic(source, info, message)
        self._access.check_publish(source, message.topic_name)
        result = self._hooks.inspect_publish(info, message)
        return result if isinstance(result, Message) else await result

    def _stands_for_others(self, topic_name: str) -> bool:
        """Return True if a sink wants the hooks to be asked about other topics instead of this one."""
        sinks = self._sinks_for(topic_name)
        return bool(sinks) and _permission_topics(sinks, topic_name) != [topic_name]

    async def _run_hooks_per_topic(self, source: Source, info: ClientInfo, message: Message) -> Message:
        await self.authorize(source, message)
        return await self._hooks.on_publish_received(info, message)

    async def authorize(self, source: Source, message: Message) -> None:
        """Ask `may_publish` and `on_publish` about each topic that the message stands for."""
        info = source.info
        assert info is not None
        for topic_name in _permission_topics(self._sinks_for(message.topic_name), message.topic_name):
            self._access.check_publish(source, topic_name)
            await self._hooks.on_publish(info, message.with_(topic_name=topic_name))

    def may_publish(self, source: Source, topic_name: str) -> bool:
        """Return True if the `may_publish` hooks allow each topic that *topic_name* stands for."""
        try:
            for each in _permission_topics(self._sinks_for(topic_name), topic_name):
                self._access.check_publish(source, each)
        except MqttError:
            return False
        return True

    def check_topic(self, topic_name: str) -> None:
        """Raise TopicNameInvalid if the settings forbid clients to use this well-formed Topic Name."""
        if topic_name[0] == "$" and not self._is_open_to_clients(topic_name):
            raise TopicNameInvalid("topics that begin with $ are reserved (protocol.dollar_topics)")
        if len(topic_name) <= self._short_topic_length:
            return
        max_levels = self._limits.maximum_topic_levels
        if levels(topic_name) > max_levels:
            raise TopicNameInvalid(f"more than {max_levels} topic levels (limits.maximum_topic_levels)")
        max_bytes = self._limits.maximum_topic_bytes
        if len(topic_name.encode()) > max_bytes:
            raise TopicNameInvalid(f"the topic is longer than {max_bytes} bytes (limits.maximum_topic_bytes)")

    def _is_open_to_clients(self, topic_name: str) -> bool:
        if topic_name.startswith(self._protocol.dollar_topics):
            return True
        if topic_name.startswith("$SYS/"):  # stays reserved even if a sink records it
            return match(BRIDGE_STATE_FILTER, topic_name)
        for sink in self._sinks_for(topic_name):  # noqa: SIM110  a generator costs more than the checks
            if sink.opens_to_clients(topic_name):
                return True
        return False

    def check_payload(self, payload: bytes, properties: Properties, name: str = "payload") -> None:
        """Raise PayloadFormatInvalid if the payload is declared as UTF-8 but is not."""
        if properties.get("payload_format_indicator") != 1 or not self._protocol.validate_payload_format:
            return
        try:
            payload.decode()
        except UnicodeDecodeError:
            raise PayloadFormatInvalid(
                f"the {name} is not UTF-8 (protocol.validate_payload_format)"
            ) from None

    # ---- commit

    def commit(
        self, source: Source, message: Message, dup: bool = False, acknowledged: bool = False
    ) -> Receipt | Awaitable[Receipt]:
        """Take an admitted message and route it.

        Set *acknowledged* if the sender expects an acknowledgement even when a hook has lowered the QoS to 0.
        """
        sinks = NO_SINKS
        if self.sinks_watch_ordinary_topics or message.topic_name[0] == "$":
            try:
                sinks = self._sinks_by_topic[message.topic_name]
            except KeyError:
                sinks = self._sinks_for(message.topic_name)
        if message.qos:
            acknowledged = True
        if (
            sinks
            or self._always_in_steps
            or (acknowledged and (self._has_store or needs_check(self._context, message)))
        ):
            forwarder = self._forwarder
            if (
                forwarder is None
                or sinks
                or self._has_commit_hooks
                or (acknowledged and needs_check(self._context, message))
                or message.retain
                or source.origin != "client"
            ):
                return self._commit_in_steps(source, message, dup, acknowledged, sinks)
            forwarder.check(message, source)  # a plain message in a cluster needs no other step
            hold = forwarder.submit(message, False)
            receipt = MATCHED if hold is None else Receipt(True, 0, hold, NO_PROPERTIES, message)
            return self._slow_down(source, message, receipt) if self._overflowed else receipt
        # Nothing records this message, so only the last three steps remain.
        if message.retain:
            try:
                self._router.retain_builtin(message, False)
            except QuotaExceeded:  # the outcome depends on the origin
                return self._commit_in_steps(source, message, dup, acknowledged, sinks)
        receipt = MATCHED if self._router.route(message, True) else UNMATCHED
        if self._router.deferred is not None:
            receipt = Receipt(True, 0, self._start_fan_out(message), NO_PROPERTIES, message)
        return self._slow_down(source, message, receipt) if self._overflowed else receipt

    def _commit_in_steps(
        self, source: Source, message: Message, dup: bool, acknowledged: bool, sinks: Sinks
    ) -> Receipt | Awaitable[Receipt]:
        changes = self._journal.change_count
        if sinks and message.retain and source.origin != "program":
            message = _apply_retain_policy(sinks, message)
        origin = source.origin
        if origin != "client" and origin != "program":
            if message.retain and self._hooks.has_store_retained:
                return self._commit_regardless_after_hook(source, message, sinks)
            return self._commit_regardless(source, message, sinks)
        if self._hooks.has_on_accepted:
            self._accept(source, message)
        try:
            if self._forwarder is not None:
                self._forwarder.check(message, source)
            if acknowledged or sinks or message.retain:
                self._check(source, message, sinks, acknowledged, False)
                if message.retain and self._hooks.has_store_retained:
                    return self._take_after_hook(source, message, dup, acknowledged, sinks, changes)
            return self._take(source, message, dup, acknowledged, sinks, changes)
        except MqttError:
            self._take_back(source, message)
            raise

    def _accept(self, source: Source, message: Message) -> None:
        info = source.info
        if source.origin == "client" and info is not None:
            self._hooks.on_accepted(info, message)

    def _take_back(self, source: Source, message: Message) -> None:
        info = source.info if self._hooks.has_hooks else None
        if source.origin == "client" and info is not None:
            self._hooks.on_taken_back(info, message)

    def _check(
        self, source: Source, message: Message, sinks: Sinks, acknowledged: bool, needs_store: bool
    ) -> None:
        """Raise MqttError if the store, a subscriber or a sink cannot take the message."""
        if acknowledged:
            if self._journal.failure is not None and (needs_store or self._would_be_stored(message)):
                self._journal.check_writable()
            # After PUBREC it is too late to refuse, and a payload that does not fit would block all commits.
            has_no_room = message.qos == 2 and message.payload and not self._journal.has_room(message.size)
            if has_no_room and (needs_store or self._would_be_stored(message)):
                raise self._journal.full_error()
            if needs_check(self._context, message):
                route = self._router.recipients(message.topic_name)
                check_room(self._context, route, message, source)
                if self.program_backlogs and self._flow.congested:
                    self._check_program_backlogs(source, message, route)
        if message.retain:
            self._router.check_retained_quota(message)
        for sink in sinks:
            sink.check(source, message)

    def _check_program_backlogs(self, source: Source, message: Message, route: Route[Any]) -> None:
        for subscription in route.direct:
            subscriber = subscription.subscriber
            if (
                subscription.qos
                and subscriber in self.program_backlogs
                and self._flow.is_consuming(subscriber)
            ):
                self._flow.check_ceiling(source, subscriber, message)

    def _would_be_stored(self, message: Message) -> bool:
        if message.retain and not self._hooks.has_store_retained:
            return True
        route = self._router.recipients(message.topic_name)
        subscribers = [subscription.subscriber for subscription in route.direct]
        subscribers += [member for group in route.groups for member, _ in group]
        sessions = (
            each for each in subscribers if isinstance(each, Session) and each.state_recorder is not None
        )
        # An offline session without room drops the message, and must not keep it from the others.
        return any(session.connected or session.has_room(message) for session in sessions)

    async def _take_after_hook(
        self, source: Source, message: Message, dup: bool, acknowledged: bool, sinks: Sinks, changes: int
    ) -> Receipt:
        try:
            await self._hooks.store_retained(message)
            for sink in sinks:  # the answer may have changed while the hook waited
                sink.check(source, message)
            return self._take(source, message, dup, acknowledged, sinks, changes)
        except MqttError:
            self._take_back(source, message)
            raise

    def _take(
        self, source: Source, message: Message, dup: bool, acknowledged: bool, sinks: Sinks, changes: int
    ) -> Receipt:
        """Record and route a checked message. *changes* is the journal's count from before it arrived."""
        hold = None
        if self._hooks.has_on_taken:
            hold = self._hooks.on_taken(source.info, message, dup, source.origin)
        if sinks:
            return self._take_with_sinks(source, message, acknowledged, sinks, changes, hold)
        if self._forwarder is not None:
            forwarded = self._forward(message)
            hold = forwarded if hold is None else combine_holds(hold, forwarded)
            receipt = MATCHED if hold is None else Receipt(True, 0, hold, NO_PROPERTIES, message)
            return self._slow_down(source, message, receipt) if self._overflowed else receipt
        matched = self.distribute(message, True) if message.retain else self._router.route(message, True)
        if self._router.deferred is not None:
            hold = combine_holds(hold, self._start_fan_out(message))
        batch = self._journal.require_commit(changes, message.topic_name) if acknowledged else 0
        if batch or hold is not None:
            receipt = Receipt(matched, batch, hold, NO_PROPERTIES, message)
        else:
            receipt = MATCHED if matched else UNMATCHED
        return self._slow_down(source, message, receipt) if self._overflowed else receipt

    def _forward(self, message: Message, append_id: str = "", may_retain: bool = True) -> Hold | None:
        assert self._forwarder is not None
        retain = message.retain and may_retain and not self._hooks.has_store_retained
        return self._forwarder.submit(message, retain, append_id)

    def _start_fan_out(self, message: Message) -> Hold:
        """Take over the deliveries that the router has deferred. Return what the publisher must wait for."""
        router = self._router
        subscriptions = router.deferred or []
        router.deferred = None
        fan_out = FanOut(message, subscriptions, self._deliver_deferred, self._journal, router.fan_outs)
        return Hold(fan_out.done, fan_out.done)

    def _deliver_deferred(self, message: Message, subscription: Subscription) -> None:
        session = subscription.subscriber
        if self._sessions.get(session.client_id) is session:  # it may have ended since the message was routed
            self._router.deliver(subscription.subscriber, message, subscription)

    def _take_with_sinks(
        self,
        source: Source,
        message: Message,
        acknowledged: bool,
        sinks: Sinks,
        changes: int,
        hold: Hold | None,
    ) -> Receipt:
        routed, written = _write_to_sinks(sinks, source, message)
        if routed is not None and self._forwarder is not None:
            hold = combine_holds(hold, self._forward(routed))
            matched = True
        else:
            matched = (routed is not None and self.distribute(routed)) or written.matched
        batch = 0
        if acknowledged:
            batch = self._journal.require_commit(changes, message.topic_name) or written.batch
        hold = combine_holds(hold, written.hold)
        receipt = Receipt(matched, batch, hold, written.properties, routed or message)
        if self._overflowed and routed is not None:
            return self._slow_down(source, message, receipt)
        return receipt

    def distribute(self, message: Message, may_defer: bool = False) -> bool:
        """Retain and route a message that has been taken. Return True if a subscription matched.

        A sink that kept a message from being routed can call this later.
        """
        if self._forwarder is not None:
            self._forward(message)
            return True
        if message.retain and not self._hooks.has_store_retained:
            self._router.retain_builtin(message)
        return self._router.route(message, may_defer)

    def distribute_for(self, source: Source, message: Message) -> Receipt:
        """Like `distribute`, but return what *source* has to wait for: the store and slow subscribers."""
        self._flush_pending()
        if self._forwarder is not None:
            receipt = Receipt(True, 0, self._forward(message))
        else:
            changes = self._journal.change_count
            matched = self.distribute(message)
            receipt = Receipt(matched, self._journal.require_commit(changes, message.topic_name))
        return self._slow_down(source, message, receipt) if self._overflowed else receipt

    async def _commit_regardless_after_hook(self, source: Source, message: Message, sinks: Sinks) -> Receipt:
        try:
            await self._hooks.store_retained(message)
        except MqttError as error:
            is_full = error.reason == ReasonCode.QUOTA_EXCEEDED
            self._context.dropped(
                source.client_id, message, "retained_full" if is_full else "retained_failed"
            )
        return self._commit_regardless(source, message, sinks)

    def _commit_regardless(self, source: Source, message: Message, sinks: Sinks) -> Receipt:
        """Commit a message whose sender cannot be refused or slowed. A step that fails is only reported."""
        if self._hooks.has_on_taken:
            self._hooks.notify_taken(source.info, message, source.origin)
        for sink in sinks:
            try:
                sink.check(source, message)
                routed = sink.write(source, message)[0]
            except MqttError as refusal:
                self.report_refusal(source, message, refusal)
                continue
            if routed is None:
                return MATCHED
            message = routed
        may_retain = True
        try:
            if message.retain:
                self._router.check_retained_quota(message)
        except QuotaExceeded:
            self._context.dropped(source.client_id, message, "retained_full")
            may_retain = False
        if self._forwarder is not None and source.origin != "sys":
            return Receipt(True, 0, self._forward(message, self._will_append_ids.get(source, ""), may_retain))
        if message.retain and may_retain and not self._hooks.has_store_retained:
            self._router.retain_builtin(message)
        return MATCHED if self._router.route(message) else UNMATCHED

    def _slow_down(self, source: Source, message: Message, receipt: Receipt) -> Receipt:
        """Add the waits that are due because the message just routed has overfilled a subscriber."""
        self._flow.use_allowances(source, message)
        if not self._overflowed:
            return receipt
        hold = receipt.hold
        throttle: asyncio.Future[Any] | None = None
        if source.origin == "program":
            self._overflowed.difference_update(self.program_backlogs)
            throttle = self._flow.delay_program(source)
        elif source.origin == "client":
            pause = self._flow.delay_reading(source)
            throttle = self._throttle(source)
            if pause is not None:
                hold = combine_holds(hold, Hold(reading=pause))
        return Receipt(receipt.matched, receipt.batch, hold, receipt.properties, receipt.message, throttle)

    def _throttle(self, source: Source) -> asyncio.Future[Any] | None:
        throttle = self._throttles.get(source)
        if throttle is None:
            throttle = self._flow.delay_acknowledgement(source)
            if throttle is not None:
                self._throttles[source] = throttle
                throttle.add_done_callback(lambda _: self._throttles.pop(source))
        return throttle

    # ---- QoS 2

    def hold(self, source: Source, message: Message, dup: bool, session: Session, packet_id: int) -> Receipt:
        """Take an admitted message and keep it in the publisher's session until `release` [MQTT5 4.3.3]."""
        changes = self._journal.change_count
        sinks = self._sinks_for(message.topic_name)
        if sinks:
            message = _apply_retain_policy(sinks, message)
        if self._hooks.has_on_accepted:
            self._accept(source, message)
        hold = None
        try:
            if self._forwarder is not None:
                self._forwarder.check(message, source)
            self._check(source, message, sinks, True, session.state_recorder is not None)
            if not session.hold(packet_id, message):
                raise _no_room_to_hold()
            if self._hooks.has_on_taken:
                hold = self._hooks.on_taken(source.info, message, dup, source.origin)
        except MqttError:
            if session.inflight.get_held(packet_id) is message:
                session.release_held(packet_id)
            self._take_back(source, message)
            raise
        matched = (
            bool(sinks) or self._forwarder is not None or self._router.has_subscribers(message.topic_name)
        )
        batch = self._journal.require_commit(changes, message.topic_name) if self._has_store else 0
        if batch or hold is not None:
            return Receipt(matched, batch, hold)
        return MATCHED if matched else UNMATCHED

    def hold_placeholder(self, message: Message, session: Session, packet_id: int) -> Receipt:
        """Let the QoS 2 flow of a discarded message run to its end. Nothing is routed at `release`."""
        changes = self._journal.change_count
        topic_name = message.topic_name
        placeholder = Message(topic_name, b"", 2, client_id=message.client_id, expires_at=NEVER_ROUTED)
        if not session.hold(packet_id, placeholder):
            raise _no_room_to_hold()
        hold = Hold(self._pending_writes())
        matched = (
            self._forwarder is not None
            or self.has_sink(topic_name)
            or self._router.has_subscribers(topic_name)
        )
        return Receipt(matched, self._journal.require_commit(changes, topic_name), hold)

    def release(
        self, source: Source, message: Message, session: Session, packet_id: int, append_id: str = ""
    ) -> Receipt | Awaitable[Receipt]:
        """Route the *message* that is held as *packet_id*. After a MqttError it is still held."""
        expires_at = message.expires_at
        if expires_at is not None and expires_at < self._context.clock():  # [MQTT-4.3.3-13]
            changes = self._journal.change_count
            session.release_held(packet_id)
            is_placeholder = expires_at <= NEVER_ROUTED / 2  # a restart shifts stored deadlines
            if not is_placeholder:
                self._context.dropped(source.client_id, message, "expired")
            return Receipt(False, self._journal.require_commit(changes, message.topic_name))
        if message.retain and self._hooks.has_store_retained:
            return self._release_after_hook(source, message, session, packet_id, append_id)
        return self._release(source, message, session, packet_id, append_id)

    async def _release_after_hook(
        self, source: Source, message: Message, session: Session, packet_id: int, append_id: str
    ) -> Receipt:
        await self._hooks.store_retained(message)
        return self._release(source, message, session, packet_id, append_id)

    def _release(
        self, source: Source, message: Message, session: Session, packet_id: int, append_id: str
    ) -> Receipt:
        journal = self._journal
        changes = journal.change_count
        sinks = self._sinks_for(message.topic_name)
        routed: Message | None = message
        receipt = MATCHED
        if sinks:
            routed, receipt = _write_to_sinks(sinks, source, message)
        if routed is not None and self._forwarder is not None:
            forwarded = combine_holds(receipt.hold, self._forward(routed, append_id))
            receipt = Receipt(True, 0, forwarded, receipt.properties)
        elif routed is not None and routed.retain and not self._hooks.has_store_retained:
            self._router.retain_builtin(routed)
        session.release_held(packet_id)
        if routed is not None and self._forwarder is None:
            # Subscribers must not see the message before the store knows of the release. Otherwise a crash
            # and the client's repeated PUBREL would route it twice.
            if self._has_store:
                journal.delivery_gate_batch = journal.require_commit(changes, message.topic_name)
            try:
                self._router.route(routed)
            finally:
                journal.delivery_gate_batch = 0
        batch = journal.require_commit(changes, message.topic_name) if self._has_store else 0
        if sinks:
            hold = self._hold_until_committed(receipt.hold or Hold(), batch or receipt.batch)
            if hold.acknowledgement is not None and not all(sink.retries_release for sink in sinks):
                hold.acknowledgement.add_done_callback(partial(self._hold_again, message, session, packet_id))
            receipt = Receipt(True, 0, hold, receipt.properties)
        elif batch:
            receipt = Receipt(True, batch)
        if self._overflowed and routed is not None:
            return self._slow_down(source, message, receipt)
        return receipt

    def _hold_until_committed(self, hold: Hold, batch: int) -> Hold:
        """Return a hold that also fails with *batch*, because the sink's receipt is then no longer true."""
        outcome = hold.acknowledgement
        if batch > self._journal.committed_batch:
            committed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._journal.add_waiter(FutureWaiter(batch, committed, None))
            outcome = combine_futures(outcome, committed)
        return Hold(outcome, hold.reading)

    def _hold_again(
        self, message: Message, session: Session, packet_id: int, outcome: asyncio.Future[None]
    ) -> None:
        if future_error(outcome) is None:
            return
        is_live = self._sessions.get(session.client_id) is session
        is_free = session.inflight.get_held(packet_id) is None
        if not (is_live and is_free and session.hold(packet_id, message.with_())):
            self._context.dropped(session.client_id, message, "store_failed")

    # ---- refusals

    def report_refusal(self, source: Source, message: Message, refusal: MqttError) -> None:
        """Log and count a refusal. A front end calls this once for each error from admit, commit or hold."""
        if source.origin == "will":
            self._drop_log.refused(source.client_id, message, refusal, "will")
            reason = "will_refused"
        elif isinstance(refusal, AcknowledgeOnly):
            reason = "not_routed"
        else:
            self._drop_log.refused(source.client_id, message, refusal)
            reason = "refused"
        self._context.dropped(source.client_id, message, reason)

    def duplicate_receipt(self) -> Receipt:
        """Return the receipt for a repeated message. It waits until the original has been stored."""
        return Receipt(True, self._journal.pending_batch, Hold(self._pending_writes()))

    def _pending_writes(self) -> asyncio.Future[None] | None:
        forwarded = None if self._forwarder is None else self._forwarder.pending()
        return combine_futures(self._hooks.still_held(), forwarded)

    def revoke(self, source: Source, message: Message | None) -> None:
        """Undo a `commit` as far as possible, because its batch or its hold has failed."""
        if message is not None:
            self._journal.revoke(message)
        self._report_unstored(source, message)

    def revoke_held(self, source: Source, session: Session, packet_id: int) -> None:
        """Undo a `hold`, because its batch or its hold has failed."""
        self._report_unstored(source, session.release_held(packet_id))

    def _report_unstored(self, source: Source, message: Message | None) -> None:
        if message is not None:
            self._take_back(source, message)
        self._context.dropped(source.client_id, message, "store_failed")

    # ---- the fast lane

    def can_bypass(self, topic_name: str) -> bool:
        """Return False if the topic needs the pipeline: it is refused, or a sink or a cluster handles it."""
        if not topic_name or self._forwarder is not None:
            return False
        is_ordinary = topic_name[0] != "$" and len(topic_name) <= self._short_topic_length
        if is_ordinary and not self.sinks_watch_ordinary_topics:
            return True
        if self._sinks_for(topic_name):
            return False
        try:
            self.check_topic(topic_name)
        except TopicNameInvalid:
            return False
        return True

    def bypass_route(self, topic_name: str) -> Route[Any] | None:
        """Return the recipients if `can_bypass`. The answer holds until `tree.generation` changes."""
        if not self.can_bypass(topic_name) or topic_name in self._router.fan_outs:
            return None
        route = self._tree.match_uncached(topic_name)
        permissions = self._router.read_permissions
        return route if permissions is None else permissions.restrict(route, topic_name)

    def run_sink(self, topic_name: str) -> TopicSink | None:
        """Return the sink whose `write_run` can replace the pipeline, because nothing else would act."""
        if self._forwarder is not None:
            return None
        sinks = self._sinks_for(topic_name)
        if len(sinks) != 1 or self._hooks.inspects_publish or self._hooks.has_on_taken:
            return None
        try:
            self.check_topic(topic_name)
            if self._stands_for_others(topic_name) or self._router.has_subscribers(topic_name):
                return None
        except MqttError:
            return None
        return sinks[0]

    # ---- sinks

    def add_sink(self, sink: TopicSink, first: bool = False) -> None:
        """Add a sink after the others. With *first*, it also sees the messages that another sink keeps."""
        self._sinks.insert(0 if first else len(self._sinks), sink)
        self.invalidate_routes()

    def invalidate_routes(self) -> None:
        """Expire the answers of `bypass_route`, because a sink's topics have changed."""
        self.sinks_watch_ordinary_topics = any(sink.watches_ordinary_topics for sink in self._sinks)
        self._sinks_by_topic.clear()
        self._tree.advance_generation()

    def has_sink(self, topic_name: str) -> bool:
        return bool(self._sinks_for(topic_name))

    def _sinks_for(self, topic_name: str) -> Sinks:
        is_reserved = topic_name[0] == "$"
        if not is_reserved and not self.sinks_watch_ordinary_topics:
            return NO_SINKS
        sinks = self._sinks_by_topic.get(topic_name)
        if sinks is None:
            sinks = NO_SINKS
            for sink in self._sinks:
                if (is_reserved or sink.watches_ordinary_topics) and sink.handles(topic_name):
                    sinks += (sink,)
            if len(topic_name) <= MAX_CACHED_TOPIC_LENGTH:
                if len(self._sinks_by_topic) >= MAX_CACHED_TOPICS:
                    self._sinks_by_topic.clear()
                self._sinks_by_topic[topic_name] = sinks
        return sinks


def _permission_topics(sinks: Sinks, topic_name: str) -> Sequence[str]:
    """Return the topics of the first sink that replaces *topic_name*, or else that name."""
    for sink in sinks:
        topics = list(sink.permission_topics(topic_name))
        if topics and topics != [topic_name]:
            return topics
    return [topic_name]


def _apply_retain_policy(sinks: Sinks, message: Message) -> Message:
    if message.retain and not all(sink.retains(message.topic_name) for sink in sinks):
        return message.with_(retain=False)
    return message


def _write_to_sinks(sinks: Sinks, source: Source, message: Message) -> tuple[Message | None, Receipt]:
    """Pass the message through the sinks until one keeps it."""
    combined = UNMATCHED
    for sink in sinks:
        routed, receipt = sink.write(source, message)
        combined = combine_receipts(combined, receipt)
        if routed is None:
            return None, combined
        message = routed
    return message, combined


def _no_room_to_hold() -> QuotaExceeded:
    return QuotaExceeded(
        "no room to hold a QoS 2 message (limits.maximum_queued_bytes, capacity.maximum_bytes)"
    )
