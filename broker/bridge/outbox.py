"""The sending state that outlasts a connection, and the disposal of messages that fail."""

from __future__ import annotations

from broker.bridge.backlog import BridgeBacklog
from broker.bridge.context import BridgeContext
from broker.bridge.encoder import Obsolete
from broker.bridge.order import finish_in_order
from broker.bridge.pace import Pace
from broker.bridge.progress import NEW, Flight, Stage
from broker.bridge.retain_limits import RetainSupport
from broker.bridge.retries import Failure, Retries
from broker.bridge.set_aside import SetAside
from broker.bridge.watchdog import DISCARD_TIMEOUT_SECONDS, SHORTEST_TIMEOUT_SECONDS, Watchdog, sent_by
from broker.errors import MqttError
from broker.packet.message import Message
from broker.runtime.diagnostics import quote


class Outbox:
    """Shared by the senders of one bridge."""

    def __init__(self, context: BridgeContext, backlog: BridgeBacklog, set_aside: SetAside) -> None:
        self._context = context
        self._set_aside = set_aside
        self._may_drop = context.settings.queue_full == "drop_newest"
        self.backlog = backlog
        self.progress = backlog.progress
        self.pace = Pace(context)
        self.retries = Retries(context.settings.retry_delay, self.pace)
        self.retain_support = RetainSupport(context)
        self.watchdog = Watchdog()
        self.discard_watchdog = Watchdog(DISCARD_TIMEOUT_SECONDS)

    def fail(self, flight: Flight, failure: Failure, reason: str) -> None:
        """Make a flight that is no longer on the connection wait for its next attempt, or give it up."""
        context = self._context
        now = context.core.clock()
        is_short = self.backlog.is_short
        if failure in (Failure.QUOTA, Failure.REFUSAL):
            self.pace.record_refusal(flight, now)
        if self.retries.fail(flight, failure, reason, now, is_short):
            message = flight.record.message
            is_kept = self._set_aside.add(message, reason)
            if is_kept or (self._may_drop and (is_short or failure is not Failure.QUOTA)):
                self._report_refused(message, reason, is_kept)
                self.retries.record_verdict(flight, now)
                self.abandon(flight)
                return
            self.retries.block_topic(flight)
        context.warn("retry", f"retrying a message on {quote(flight.topic_name)}: {reason}")
        flight.sent_at = None
        self.retries.add_waiting(flight)

    def set_aside_untried(self, message: Message, flight: Flight | None) -> bool:
        """Set a message aside and return True if its topic's failures make an attempt futile."""
        reason = self.retries.find_final_verdict(message.topic_name)
        if not reason or (flight is not None and flight.stage is Stage.RELEASED):
            return False
        reason = f"not tried, after several failures on its topic: {reason}"
        if not self._set_aside.add(message, reason):
            return False
        self._report_refused(message, reason, is_kept=True)
        if flight is not None:
            self.abandon(flight)
        return True

    def reject(self, message: Message, flight: Flight | None, error: MqttError) -> None:
        """Give up a message that must not be sent."""
        if isinstance(error, Obsolete):
            self._context.drop(message, str(error))
        elif flight is not None:
            self.fail(flight, Failure.FINAL, str(error))
            return
        else:
            is_kept = message.qos > 0 and self._set_aside.add(message, str(error))
            self._report_refused(message, str(error), is_kept)
        if flight is not None:
            self.abandon(flight)

    def _report_refused(self, message: Message, reason: str, is_kept: bool) -> None:
        action = "set aside" if is_kept else "dropped"
        self._context.warn("refused", f"{action} a message on {quote(message.topic_name)}: {reason}")
        self._context.drop(message, "bridge_refused")

    def abandon(self, flight: Flight) -> None:
        del self.progress.flights[flight.packet_id]
        if flight.stage is not NEW:
            self.progress.abandoned_ids.add(flight.packet_id)
        self.finish(flight, is_accepted=False)

    def finish(self, flight: Flight, is_accepted: bool) -> None:
        """Let the messages behind a flight that has left `progress.flights` follow."""
        self.retries.finish(flight, is_accepted)
        if repeat := finish_in_order(self.progress, flight, is_accepted):
            self.retries.add_waiting(repeat)

    def find_overdue(self) -> Flight | None:
        """Return a message that has been unanswered for long, if there is one."""
        deadline = self._context.core.clock() - SHORTEST_TIMEOUT_SECONDS
        return next(iter(sent_by(self.progress.flights.values(), deadline)), None)

    def forget_session(self) -> None:
        """Begin each flow again. A broker may have discarded even a released message with its session."""
        self.progress.forget_ids()
        for flight in self.progress.flights.values():
            flight.stage = NEW
            flight.is_duplicate = False
        if self.backlog.log is not None:
            self.progress.save()

    def discard(self) -> None:
        """Drop the whole backlog, for a bridge that queues nothing while the link is down."""
        log = self.backlog.log
        progress = self.progress
        if log is None:
            return
        self.backlog.keep_deletions()
        flights = list(progress.flights.values())
        unread = progress.unfinished(log) - len(flights) - (log.staged_newest - log.newest)
        if flights:
            text = f"dropped the unacknowledged messages, the first on {quote(flights[0].topic_name)}"
            self._context.warn("discard", f"{text} (bridges.queue_offline)")
        progress.overtakers.clear()
        for flight in flights:
            self._context.drop(flight.record.message, "bridge_offline")
            self.abandon(flight)
        for _ in range(unread):
            self._context.drop(None, "bridge_offline")
        progress.skip_all(log)
        self.retries.clear()
