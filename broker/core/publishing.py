"""The publish pipeline: how a message enters routing, unless the fast lane forwards it in a run.

A client's message first passes `Admission`. `commit` then checks that it can be taken, and `_take` lists the
remaining steps. For QoS 2, `hold` and `release` are the two halves of `commit`.

    Origin    Admission              on_accepted   Refusal in commit
    client    yes                    yes           raised
    will      hooks only, uncached   no            reported; still routed
    program   no                     no            raised
    sys       no                     no            reported; still routed

A refusal is of use only to a sender that can hear it and try again. The client of a will has gone, and `$SYS`
has no sender, so those messages go as far as they can. For the others, the checks come before any delivery,
because a subscriber cannot give a message back.

An *unawaited* message comes from `Broker.publish` without `qos`. Sessions keep it as they keep any QoS 1
message, but its publisher is treated as at QoS 0: a recipient without room to spare drops its copy. See
`Message.is_expendable`.

These methods run for every message, so they return an awaitable only when a hook has to wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from broker.core.admission import Admission, Consumed
from broker.core.distribution import Distributor
from broker.core.drop_reporter import DropReporter
from broker.core.receipt import MATCHED, UNMATCHED, Receipt, combine_receipts
from broker.core.router import MessageRouter
from broker.core.sink import NO_SINKS, SinkRegistry, Sinks, apply_retain_policy
from broker.core.source import Source
from broker.errors import AcknowledgeOnly, Conflict, MqttError, QuotaExceeded, ReasonCode
from broker.hook.base import Hold
from broker.hook.hooks import Hooks
from broker.hook.validation import combine_futures, combine_holds, future_error
from broker.packet.message import NEVER_ROUTED, Message
from broker.session.manager import SessionManager
from broker.session.room import RoomCheck
from broker.session.session import Session
from broker.store.journal import Journal
from broker.store.waiters import FutureWaiter
from broker.topic.name import check_topic_name
from broker.topic.subscription import Subscription

REFUSABLE_ORIGINS: Final = ("client", "program")


class PublishPipeline:
    """Takes admitted messages and hands them to the `distributor`. Refusals raise MqttError."""

    def __init__(
        self,
        *,
        hooks: Hooks,
        admission: Admission,
        sinks: SinkRegistry,
        router: MessageRouter,
        journal: Journal,
        sessions: SessionManager,
        distributor: Distributor,
        drop_reporter: DropReporter,
        flush_pending: Callable[[], None],
    ) -> None:
        self._hooks = hooks
        self._admission = admission
        self._sinks = sinks
        self._router = router
        self._journal = journal
        self._sessions = sessions
        self._context = sessions.context
        self._flow = sessions.context.flow
        self._overflowed = self._flow.overflowed
        self.drop_reporter = drop_reporter
        self._flush_pending = flush_pending
        self._has_commit_hooks = hooks.on_accepted.is_handled or hooks.on_taken.is_handled
        self._hook_retains = hooks.store_retained.is_handled
        self._has_store = journal.has_store
        retained = None if self._hook_retains else router.retained
        self._room = RoomCheck(sessions.context, journal, retained, router.recipients)
        # One future for each slowed publisher, however many messages it sends meanwhile.
        self._throttles: dict[Source, asyncio.Future[Any]] = {}
        self.distributor = distributor

    # ---- the whole path

    async def publish(self, source: Source, message: Message) -> Receipt:
        """Admit and commit a new message, and wait until it may be acknowledged.

        The refusal of a client's message is logged and counted here, and then raised.
        """
        # Messages that the fast lane has approved arrived earlier, so this one must not overtake them.
        self._flush_pending()
        self._journal.check_open()
        try:
            check_topic_name(message.topic_name)
            self._admission.start_expiry(message)
            if source.origin == "client":
                admitted = self._admission.admit(source, message)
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
            await self.wait_for(source, receipt, 0 if message.is_unawaited else message.qos)
        if message.is_unawaited and not message.is_expendable:  # a result must not be postponed instead
            await self._journal.wait_if_outrun()
        return receipt

    async def wait_for(self, source: Source, receipt: Receipt, qos: int) -> None:
        """Wait until a committed message may be acknowledged."""
        hold = receipt.hold or Hold()
        if qos:
            try:
                message = receipt.message
                is_job = message is None or self._sinks.promise_storage(message.topic_name)
                await self._journal.wait_committed(receipt.batch, message, ends_at_stall=not is_job)
                if self._journal.is_stalled and message is not None and self._room.needs_disk(message):
                    await self._journal.wait_committed(receipt.batch, message)
                if hold.acknowledgement is not None:
                    # Other publishers may share these futures, so a cancelled caller must not cancel them.
                    await asyncio.shield(hold.acknowledgement)
            except Exception as error:
                if source.origin == "client":
                    self.revoke(source, receipt.message, error)
                raise
        if hold.reading is not None:
            await asyncio.shield(hold.reading)
        if receipt.throttle is not None:
            await asyncio.shield(receipt.throttle)

    async def publish_will(self, source: Source, message: Message, append_id: str = "") -> None:
        """Publish a will if the hooks allow it, and wait for its distribution. See `Distributor`."""
        self._admission.start_expiry(message)
        try:
            message = await self._admission.admit_will(source, message)
        except MqttError as refusal:
            self.report_refusal(source, message, refusal)
            return
        result = self.commit(source, message, append_id=append_id)
        receipt = result if isinstance(result, Receipt) else await result
        if receipt.hold is not None and receipt.hold.acknowledgement is not None:
            await asyncio.wait([receipt.hold.acknowledgement])

    # ---- commit

    def commit(
        self,
        source: Source,
        message: Message,
        dup: bool = False,
        acknowledged: bool = False,
        append_id: str = "",
    ) -> Receipt | Awaitable[Receipt]:
        """Check and take an admitted message.

        Set *acknowledged* if the sender expects an acknowledgement even when a hook has lowered the QoS to 0.
        """
        changes = self._journal.change_count
        is_refusable = source.origin in REFUSABLE_ORIGINS
        acknowledged = is_refusable and (acknowledged or message.qos > 0) and not message.is_unawaited
        sinks = NO_SINKS
        if self._sinks.watch_ordinary_topics or message.topic_name[0] == "$":
            sinks = self._sinks.find(message.topic_name)
            if message.retain and source.origin != "program":
                message = apply_retain_policy(sinks, message)
        if self._has_commit_hooks:
            # This precedes the checks, so that a duplicate is acknowledged even if there is no room for it.
            self._accept(source, message)
        try:
            if is_refusable:
                self.distributor.check(source, message)
                # Without an acknowledgement nothing is promised, so a full subscriber just drops its copy.
                if acknowledged:
                    self._check_recipients(source, message, is_stored=False)
                if sinks or message.retain:
                    self._check_quotas(source, message, sinks, acknowledged)
            if message.retain and self._hook_retains:
                take = partial(
                    self._take,
                    source,
                    message,
                    sinks,
                    changes,
                    dup=dup,
                    acknowledged=acknowledged,
                    append_id=append_id,
                )
                return self._retain_by_hook(source, message, take, is_new=True)
            return self._take(
                source, message, sinks, changes, dup=dup, acknowledged=acknowledged, append_id=append_id
            )
        except MqttError:
            # Otherwise a hook such as `dedup` would discard the sender's next attempt as a duplicate.
            self._take_back(source, message)
            raise

    async def _retain_by_hook(
        self, source: Source, message: Message, take: Callable[[], Receipt], is_new: bool
    ) -> Receipt:
        """Wait for `store_retained`, and then call *take*. *is_new* is false for a message that was held."""
        store = self._router.hook_store
        assert store is not None
        async with store.lock_topic(message):
            try:
                await store.put(message)
                if is_new and source.origin in REFUSABLE_ORIGINS:  # the answer may have changed meanwhile
                    self._check_quotas(
                        source, message, self._sinks.find(message.topic_name), acknowledged=True
                    )
                return take()
            except MqttError as error:
                is_full = error.reason == ReasonCode.QUOTA_EXCEEDED
                # No sender will repeat this message, so its subscribers get it without the retained copy.
                if source.origin not in REFUSABLE_ORIGINS or (
                    is_full and _is_unanswered(source, message.qos > 0)
                ):
                    reason = "retained_full" if is_full else "retained_failed"
                    self._context.dropped(source.client_id, message, reason)
                    return take()
                if is_new:
                    self._take_back(source, message)
                raise

    def _take(
        self,
        source: Source,
        message: Message,
        sinks: Sinks,
        changes: int,
        dup: bool,
        acknowledged: bool,
        append_id: str,
        release: Callable[[], None] | None = None,
    ) -> Receipt:
        """Tell the hooks, write to the sinks, distribute the message and build its receipt.

        *changes* is the journal's count from before the message arrived. For a message that was held, and of
        which the hooks therefore know, *release* is called as soon as nothing can refuse it any more.
        """
        is_refusable = source.origin in REFUSABLE_ORIGINS
        was_held = release is not None
        hold = None
        if self._has_commit_hooks and not was_held:
            hold = self._tell_hooks(source, message, dup)
        routed: Message | None = message
        receipt = UNMATCHED
        if sinks:
            routed, receipt = self._write_to_sinks(source, message, sinks)
        if release is not None:
            release()
        if routed is not None:
            # No sender repeats such a message, so its fan-out has to survive a crash or a failed commit.
            is_final = was_held or not is_refusable or message.is_unawaited
            if routed.retain and not self._hook_retains:
                distributed = self._distribute_retained(
                    source, routed, acknowledged, may_defer=not sinks, append_id=append_id, is_final=is_final
                )
            else:
                distributed = self.distributor.distribute(
                    source, routed, retain=False, may_defer=not sinks, append_id=append_id, is_final=is_final
                )
            receipt = combine_receipts(receipt, distributed) if sinks else distributed
        if not is_refusable:
            return receipt
        batch = receipt.batch if was_held else 0
        # In a cluster, the batch with a release waits for the sink, so the sink must not wait for it.
        if acknowledged and (self._has_store or (sinks and not was_held)):
            batch = self._journal.require_commit(changes, message.topic_name) or receipt.batch
            if self._journal.failure is not None and not was_held and self._may_skip_commit(message):
                # Waiting for a failing disk would stop the live traffic too.
                batch = 0
                if self._journal.is_stalled and self._room.needs_disk(message):
                    hold = combine_holds(hold, Hold(self._journal.caught_up()))
        if batch or sinks or hold is not None:
            hold = receipt.hold if hold is None else combine_holds(hold, receipt.hold)
            receipt = Receipt(receipt.matched, batch, hold, receipt.properties, routed or message)
        if self._overflowed and routed is not None:
            return self._slow_down(source, message, receipt)
        return receipt

    def _may_skip_commit(self, message: Message) -> bool:
        return self._journal.answers_from_memory and not self._sinks.promise_storage(message.topic_name)

    def promises_storage(self, message: Message) -> bool:
        """Return True if the message's acknowledgement must go on waiting for a stalled disk."""
        return self._sinks.promise_storage(message.topic_name) or self._room.needs_disk(message)

    def _tell_hooks(self, source: Source, message: Message, dup: bool) -> Hold | None:
        if not self._hooks.on_taken.is_handled:
            return None
        if source.origin in REFUSABLE_ORIGINS:
            return self._hooks.on_taken(source.info, message, dup, source.origin)
        self._hooks.notify_taken(source.info, message, source.origin)
        return None

    def _write_to_sinks(
        self, source: Source, message: Message, sinks: Sinks
    ) -> tuple[Message | None, Receipt]:
        """Pass the message through the sinks until one keeps it."""
        is_refusable = source.origin in REFUSABLE_ORIGINS
        combined = UNMATCHED
        for sink in sinks:
            try:
                if not is_refusable:  # `commit` has not checked it
                    sink.check(source, message)
                routed, receipt = sink.write(source, message)
            except MqttError as refusal:
                if is_refusable:
                    raise
                self.report_refusal(source, message, refusal)
                continue
            if is_refusable:  # no other sender waits for a sink
                combined = combine_receipts(combined, receipt)
            if routed is None:
                return None, combined if is_refusable else MATCHED
            message = routed
        return message, combined

    def _distribute_retained(
        self,
        source: Source,
        message: Message,
        acknowledged: bool,
        may_defer: bool,
        append_id: str,
        is_final: bool,
    ) -> Receipt:
        """Distribute a message with RETAIN, and retain it if there is room."""
        is_checked = acknowledged or source.origin == "program"  # by `commit`
        retain = is_checked or self._has_retained_room(source, message)
        receipt = self.distributor.distribute(
            source, message, retain=retain, may_defer=may_defer, append_id=append_id, is_final=is_final
        )
        # A will is deleted from the store once it is published, and a publisher whose QoS a hook has
        # lowered to 0 still relies on its PUBACK. Neither value may therefore wait in memory.
        if retain and (source.origin not in REFUSABLE_ORIGINS or (acknowledged and not message.qos)):
            self._router.retained.hasten(message.topic_name)
        return receipt

    def _has_retained_room(self, source: Source, message: Message) -> bool:
        """Return False, and report it, if a message that cannot be refused cannot be retained."""
        try:
            self._router.check_retained_quota(message)
        except QuotaExceeded:
            self._context.dropped(source.client_id, message, "retained_full")
            return False
        return True

    def distribute(self, source: Source, message: Message) -> Receipt:
        """Distribute a message that a sink has kept until now."""
        changes = self._journal.change_count
        receipt = self.distributor.distribute(
            source, message, retain=message.retain and not self._hook_retains
        )
        if self._has_store:
            receipt = Receipt(receipt.matched, self._journal.require_commit(changes, message.topic_name))
        return self._slow_down(source, message, receipt) if self._overflowed else receipt

    def deliver(
        self, source: Source, message: Message, session: Session, subscription: Subscription
    ) -> Receipt:
        """Give a message to one session without routing it. Pass the receipt to `wait_for`."""
        self._journal.check_open()
        self._admission.start_expiry(message)
        if message.qos and self._room.lacks_disk(message, is_stored=False, reader=session):
            raise self._journal.full_error()
        changes = self._journal.change_count
        self._overflowed.clear()
        self._router.deliver(session, message, subscription)
        message.forget_frames()
        batch = self._journal.require_commit(changes, message.topic_name) if message.qos else 0
        receipt = Receipt(matched=True, batch=batch, message=message)
        return self._slow_down(source, message, receipt) if self._overflowed else receipt

    def _accept(self, source: Source, message: Message) -> None:
        if self._hooks.on_accepted.is_handled and source.origin == "client" and source.info is not None:
            self._hooks.on_accepted(source.info, message)

    def _take_back(self, source: Source, message: Message) -> None:
        if self._hooks.has_hooks and source.origin == "client" and source.info is not None:
            self._hooks.on_taken_back(source.info, message)

    # ---- checks

    def _check_recipients(self, source: Source, message: Message, is_stored: bool) -> None:
        try:
            self._room.check(source, message, is_stored)
        except MqttError:
            readers = self._room.find_readers(message)
            if not sum(session.drop_expired() for members in readers for session in members):
                raise
            self._room.check(source, message, is_stored)

    def lacks_disk_for(self, source: Source, message: Message) -> bool:
        """Return True if the store's disk is a reason to refuse the message now."""
        if not self._has_store:
            return False
        is_short = self._journal.failure or message.size > self._context.shortage.room(on_disk=True)
        if is_short and self._sinks.promise_storage(message.topic_name):
            return True
        is_persistent = source.session is not None and source.session.state_recorder is not None
        return self._room.lacks_disk(message, is_stored=message.qos == 2 and is_persistent)

    def _check_quotas(self, source: Source, message: Message, sinks: Sinks, acknowledged: bool) -> None:
        if message.retain and not _is_unanswered(source, acknowledged):
            self._router.check_retained_quota(message)
        for sink in sinks:
            sink.check(source, message)

    # ---- flow control

    def _slow_down(self, source: Source, message: Message, receipt: Receipt) -> Receipt:
        """Add the waits that are due because the message just routed has overfilled a subscriber."""
        # A light publisher did not fill the queue, so it need not wait with the one that did.
        self._flow.use_allowances(source, message)
        if not self._overflowed:
            return receipt
        hold = receipt.hold
        throttle: asyncio.Future[Any] | None = None
        if source.origin == "program":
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
        sinks = self._sinks.find(message.topic_name)
        message = apply_retain_policy(sinks, message)
        self._accept(source, message)
        try:
            self.distributor.check(source, message)
            # PUBREC is the last chance to refuse, so the checks cannot wait for the release.
            self._check_recipients(source, message, is_stored=session.state_recorder is not None)
            self._check_quotas(source, message, sinks, acknowledged=True)
            _hold_in_session(session, packet_id, message)
            hold = self._tell_hooks(source, message, dup)
        except MqttError:
            if session.inflight.held.get(packet_id) is message:
                session.release_held(packet_id)
            self._take_back(source, message)
            raise
        return self._held_receipt(message.topic_name, changes, hold)

    def hold_placeholder(self, message: Message, session: Session, packet_id: int) -> Receipt:
        """Let the QoS 2 flow of a discarded message run to its end. Nothing is routed at `release`."""
        changes = self._journal.change_count
        placeholder = Message(message.topic_name, qos=2, client_id=message.client_id, expires_at=NEVER_ROUTED)
        _hold_in_session(session, packet_id, placeholder)
        return self._held_receipt(message.topic_name, changes, Hold(self._pending_writes()))

    def _held_receipt(self, topic_name: str, changes: int, hold: Hold | None) -> Receipt:
        matched = self.distributor.has_subscribers(topic_name) or bool(self._sinks.find(topic_name))
        batch = self._journal.require_commit(changes, topic_name)
        if batch or hold is not None:
            return Receipt(matched, batch, hold)
        return MATCHED if matched else UNMATCHED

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
            return Receipt(matched=False, batch=self._journal.require_commit(changes, message.topic_name))
        take = partial(self._release, source, message, session, packet_id, append_id)
        if message.retain and self._hook_retains:
            return self._retain_by_hook(source, message, take, is_new=False)
        return take()

    def _release(
        self, source: Source, message: Message, session: Session, packet_id: int, append_id: str
    ) -> Receipt:
        journal = self._journal
        changes = journal.change_count
        sinks = self._sinks.find(message.topic_name)

        def release() -> None:
            session.release_held(packet_id)
            # Subscribers must not see the message before the store knows of the release. Otherwise a crash
            # and the client's repeated PUBREL would route it twice.
            if self._has_store:
                journal.delivery_gate_batch = journal.require_commit(changes, message.topic_name)

        try:
            receipt = self._take(
                source, message, sinks, changes, dup=False, acknowledged=True, append_id=append_id,
                release=release,
            )  # fmt: skip
        finally:
            journal.delivery_gate_batch = 0
        if not sinks:
            return receipt
        hold = self._hold_until_committed(receipt.hold or Hold(), receipt.batch)
        if hold.acknowledgement is not None and not all(sink.retries_release for sink in sinks):
            hold.acknowledgement.add_done_callback(partial(self._hold_again, message, session, packet_id))
        return Receipt(matched=True, hold=hold, properties=receipt.properties, throttle=receipt.throttle)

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
        # The sink has lost the message. Holding it again lets a repeated PUBREL deliver it.
        is_live = self._sessions.get(session.client_id) is session
        is_free = session.inflight.held.get(packet_id) is None
        if not (is_live and is_free and session.hold(packet_id, message.with_())):
            self._context.dropped(session.client_id, message, "store_failed")

    # ---- refusals

    def report_refusal(self, source: Source, message: Message, refusal: MqttError) -> None:
        """Log and count a refusal. A front end calls this once for each error from admit, commit or hold."""
        if isinstance(refusal, Consumed):
            return
        if source.origin == "will":
            self.drop_reporter.refused(source.client_id, message, refusal, "will")
            reason = "will_refused"
        elif isinstance(refusal, AcknowledgeOnly):
            reason = "not_routed"
        else:
            self.drop_reporter.refused(source.client_id, message, refusal)
            reason = "refused"
        self._context.dropped(source.client_id, message, reason)

    def duplicate_receipt(self) -> Receipt:
        """Return the receipt for a repeated message. It waits until the original has been stored."""
        return Receipt(matched=True, batch=self._journal.pending_batch, hold=Hold(self._pending_writes()))

    def _pending_writes(self) -> asyncio.Future[None] | None:
        return combine_futures(self._hooks.still_held(), self.distributor.pending())

    def revoke(self, source: Source, message: Message | None, error: BaseException | None) -> None:
        """Undo a `commit` as far as possible, because its batch or its hold has failed."""
        if message is not None:
            self._journal.revoke(message)
            self._take_back(source, message)
        self.report_unstored(source, message, error)

    def revoke_held(self, source: Source, session: Session, packet_id: int, error: BaseException) -> None:
        """Undo a `hold`, because its batch or its hold has failed."""
        message = session.release_held(packet_id)
        if message is not None:
            self._take_back(source, message)
        self.report_unstored(source, message, error)

    def report_unstored(self, source: Source, message: Message | None, error: BaseException | None) -> None:
        """Log and count a late failure. In a cluster, even a full queue refuses a message this late."""
        if message is not None and isinstance(error, QuotaExceeded | Conflict):
            self.report_refusal(source, message, error)
        else:
            self._context.dropped(source.client_id, message, "store_failed")


def _is_unanswered(source: Source, acknowledged: bool) -> bool:
    """Return True for a client's QoS 0 message. Nobody repeats it, so retaining it is optional."""
    return not acknowledged and source.origin == "client"


def _hold_in_session(session: Session, packet_id: int, message: Message) -> None:
    if not session.hold(packet_id, message):
        raise QuotaExceeded(
            "no room to hold a QoS 2 message (limits.maximum_queued_bytes, capacity.maximum_bytes)"
        )
