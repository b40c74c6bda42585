"""Send a bridge's backlog through a sliding window, over one connection."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from math import inf
from typing import Final

from broker.bridge.context import RETAIN, BridgeContext
from broker.bridge.encoder import Encoder, Obsolete
from broker.bridge.order import supersede_retained
from broker.bridge.outbox import Outbox
from broker.bridge.output import GatedOutput
from broker.bridge.progress import NEW, Flight, Stage
from broker.bridge.retries import FAILURE_BY_CODE, Failure
from broker.config.limits import DEFAULT_QOS_2_WINDOW_3X
from broker.errors import MqttError, ReasonCode
from broker.outgoing.mqtt import OutgoingConnection, describe_reason
from broker.outgoing.mqtt.connection import FIRST_FAILURE_CODE, Acknowledgement
from broker.outgoing.mqtt.errors import UNRELATED_CODES
from broker.packet.codec import encode
from broker.packet.packets import Pubcomp, Pubrec, Pubrel
from broker.queues.storage import Reader, Record
from broker.runtime.diagnostics import quote
from broker.runtime.futures import resolve

RECORDS_PER_STEP: Final = 256
MAX_WINDOW_BYTES: Final = 16 << 20
MAX_WRITE_BYTES: Final = 256 << 10
SUSPICIOUS_LOSSES: Final = 2  # a message that was unanswered at the end of this many connections goes alone
SUSPECT_DELAY_SECONDS: Final = 1.0  # other messages get this much of each connection before a culprit does
MIN_DISCARDED: Final = 2  # overtaken messages that show a limit on the link
MIN_STALLED: Final = 5  # the same if nothing has overtaken them


class Sender:
    """Sends over one connection. It has no task: new records and acknowledgements call `_send`."""

    def __init__(self, context: BridgeContext, outbox: Outbox, connection: OutgoingConnection) -> None:
        self._context = context
        self._clock = context.core.clock
        self._outbox = outbox
        self._progress = outbox.progress
        self._retries = outbox.retries
        self._connection = connection
        self._encoder = Encoder(context, connection.limits)
        self._output = GatedOutput(connection, context.core.journal)
        self._watchdog = outbox.watchdog
        self._discard_watchdog = outbox.discard_watchdog
        self._pace = outbox.pace
        self._retain_support = outbox.retain_support
        self._retained_at = -inf  # when the latest retained message was sent
        self._pace_timer: asyncio.TimerHandle | None = None
        self._last_answered = 0  # the highest `Flight.attempt` with an answer on this connection
        self.has_timed_out = False  # the sender has ended the connection in order to send messages again
        self.unconfirmed_topics: set[str] = set()  # whose latest retained value went at QoS 0
        self._window = min(context.settings.in_flight, connection.limits.receive_maximum)
        # mosquitto acknowledges and discards an MQTT 3 client's QoS 2 messages beyond its own window.
        self._qos2_window = self._window if context.is_v5 else min(self._window, DEFAULT_QOS_2_WINDOW_3X)
        self._maximum_qos = connection.limits.maximum_qos
        self._log = outbox.backlog.open()
        self._reader = Reader(self._log, self._progress.next_offset, self._send)
        self._unread: deque[Record] = deque()  # taken from the reader
        self._unanswered = 0  # flights on this connection
        self._unanswered_bytes = 0
        self._suspect: Flight | None = None  # sent alone, so that nothing else explains a disconnection
        self._is_stalled = False  # a message waits for the answers to earlier ones
        self._released_ids: set[int] = set()  # abandoned identifiers that wait for PUBCOMP
        self._is_scheduled = False
        self._packets: list[bytes] = []  # for the next write
        self._needs_commit = False  # they depend on progress that has not been saved
        self._started_at = self._clock()
        self._last_old_offset = self._log.newest
        # Done when the messages from before this connection have been answered or are held up by a refusal.
        self.caught_up: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def start(self) -> None:
        """Resume the unfinished flows, and begin sending [MQTT5 4.4]."""
        progress = self._progress
        self._retries.waiting = sorted(progress.flights.values(), key=lambda flight: flight.record.offset)
        self._retries.has_changed = True
        self._reset_watchdogs()
        self._connection.on_acknowledgements = self._handle_acknowledgements
        self._outbox.backlog.on_append = self._schedule
        self._connection.on_writable = self._send
        self.tick()

    def stop(self, is_explained: bool) -> bool:
        """Take back the unanswered flights. Return True if one of them may have ended the connection.

        *is_explained* says that another packet is suspected of that.
        """
        self._reader.close()
        if self._pace_timer is not None:
            self._pace_timer.cancel()
        unanswered = self._find_unanswered()
        ending = self._connection.ended.result() if self._connection.ended.done() else None
        is_related = False
        if ending is not None and ending.by_server:
            self._retain_support.record_close(self._clock() - self._retained_at < SUSPECT_DELAY_SECONDS)
        if unanswered and ending is not None and ending.by_server and not is_explained:
            is_related = ending.reason_code not in UNRELATED_CODES
            if is_related:
                self._record_loss(unanswered, ending.reason_code)
        for flight in unanswered:
            flight.sent_at = None
        return is_related or self.has_timed_out

    def _record_loss(self, unanswered: list[Flight], reason_code: int | None) -> None:
        for flight in unanswered:
            flight.losses += 1
        if reason_code is None:
            self._pace.record_close(unanswered[0], self._clock())
        may_be_limit = reason_code is None and self._pace.closes_at_limit
        if may_be_limit or FAILURE_BY_CODE.get(reason_code) is Failure.QUOTA:
            self._pace.record_loss(unanswered, self._clock())
        if len(unanswered) > 1 or unanswered[0].losses < SUSPICIOUS_LOSSES:
            return
        failure = FAILURE_BY_CODE.get(reason_code, Failure.DISCONNECTION)
        if reason_code == ReasonCode.NOT_AUTHORIZED:  # this may concern the login
            failure = Failure.DISCONNECTION
        reason = "the connection ends when the remote broker gets it"
        if reason_code is not None:
            reason += f", with {describe_reason(reason_code)}"
        [culprit] = unanswered
        if failure is Failure.DISCONNECTION and self._has_retain_flag(culprit.record, culprit):
            self._retain_support.record_culprit(culprit, culprit not in self._retries.histories)
        else:
            self._retain_support.trial = None
        self._outbox.fail(culprit, failure, reason)

    def tick(self) -> None:
        """Act on the deadlines that have passed. Call this several times a second."""
        now = self._clock()
        self._retries.sweep(now)
        self._pace.tick(now)
        if self._output.held_bytes:
            self._reset_watchdogs()
        elif self._unanswered and not self._check_discarded(now):
            self._check_unanswered(now)
        self._send()

    def _reset_watchdogs(self) -> None:
        self._watchdog.reset()
        self._discard_watchdog.reset()

    # ---- sending

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._context.core.loop_iteration.at_end(self._send)

    def _send(self) -> None:
        self._is_scheduled = False
        connection = self._connection
        if self._reader.closed or connection.ended.done():
            return
        now = self._clock()
        retries = self._retries
        self._is_stalled = False
        if self._progress.abandoned_ids:
            self._release_abandoned()
        if connection.is_writable and self._output.held_bytes < MAX_WINDOW_BYTES:
            if not retries.waiting:
                self._send_records(now, RECORDS_PER_STEP)
            elif self._send_waiting(now):
                self._send_records(now, retries.admits_new(now, RECORDS_PER_STEP))
        batch = 0
        if self._needs_commit:
            self._needs_commit = False
            journal = self._context.core.journal
            changes = journal.change_count
            self._progress.save()
            batch = journal.require_commit(changes) or journal.pending_batch
        if self._packets:
            data = b"".join(self._packets)
            self._packets.clear()
            self._output.put(data, batch)
        if not self.caught_up.done():
            self._check_caught_up()

    def _release_abandoned(self) -> None:
        for packet_id in self._progress.abandoned_ids - self._released_ids:
            self._released_ids.add(packet_id)
            self._packets.append(self._encode_pubrel(packet_id))

    def _has_room(self, record: Record, now: float) -> bool:
        window = self._qos2_window if record.message.qos == 2 else self._window
        if self._unanswered < window and self._unanswered_bytes < MAX_WINDOW_BYTES and self._suspect is None:
            return not self._pace.is_limited or self._is_on_pace(now)
        self._is_stalled = True
        return False

    def _is_on_pace(self, now: float) -> bool:
        """Return True if the pace allows a message. Otherwise send again when it does."""
        delay = self._pace.find_delay(now)
        if delay and self._pace_timer is None:
            self._pace_timer = asyncio.get_running_loop().call_later(delay, self._resume)
        return not delay

    def _resume(self) -> None:
        self._pace_timer = None
        self._send()

    def _send_waiting(self, now: float) -> bool:
        """Send the flights that are due. Return False if one of them has to wait for room."""
        retries = self._retries
        counts = Counter(flight.topic_name for flight in retries.waiting)
        is_early = now < self._started_at + SUSPECT_DELAY_SECONDS
        waiting = retries.waiting
        retries.waiting = []
        for index, flight in enumerate(waiting):
            has_followers = counts[flight.topic_name] > 1 or flight.topic_name in self._progress.passed_over
            is_suspect = flight.losses >= SUSPICIOUS_LOSSES
            is_trial = flight is self._retain_support.trial
            if not (is_trial or retries.is_due(flight, now, has_followers, is_early)):
                retries.waiting.append(flight)
            elif not self._has_room(flight.record, now) or (is_suspect and self._unanswered):
                self._is_stalled = True
                retries.waiting += waiting[index:]
                return False
            else:
                retries.record_attempt(flight)
                if self._send_record(flight.record, flight, now) and is_suspect:
                    self._suspect = flight
        return True

    def _send_records(self, now: float, limit: int) -> None:
        """Send up to *limit* messages that have had no attempt yet."""
        progress = self._progress
        retries = self._retries
        unread = self._unread
        written = 0
        for _ in range(RECORDS_PER_STEP):
            if retries.has_changed:
                self._reposition()
            if not unread:
                unread += self._take_records()
            if not (unread and limit and self._has_room(unread[0], now)):
                return
            record = unread.popleft()
            may_be_blocked = retries.histories or progress.passed_over or self._pace.spacing.resting
            if record.offset >= progress.next_offset and not may_be_blocked:
                progress.next_offset = record.offset + 1
            elif not self._claim(record):
                continue
            limit -= 1
            written += self._send_record(record, None, now)
            if written > MAX_WRITE_BYTES:
                break
        self._is_scheduled = True
        asyncio.get_running_loop().call_soon(self._send)

    def _take_records(self) -> list[Record]:
        reader = self._reader
        if self._log.storage.is_durable:
            return reader.take(RECORDS_PER_STEP)
        # `take` would watch the log, which costs two iterations of the event loop more than `_schedule`.
        start = max(reader.position, self._log.oldest)
        records = self._log.read_tail(start, RECORDS_PER_STEP) or []
        reader.position = start + len(records)
        return records

    def _claim(self, record: Record) -> bool:
        topic_name = record.message.topic_name
        passed_over = self._progress.passed_over
        was_behind = topic_name in passed_over
        if not self._progress.claim(record, self._retries.is_blocked(topic_name)):
            return False
        self._retries.use_probe(topic_name)
        if was_behind and topic_name not in passed_over:
            self._retries.has_changed = True
        return True

    def _reposition(self) -> None:
        """Go back to the records of the topics that have been opened, or else on to the unread ones."""
        progress = self._progress
        retries = self._retries
        retries.has_changed = False
        opened = [entry for name, entry in progress.passed_over.items() if not retries.is_blocked(name)]
        target = min((entry.offset for entry in opened), default=progress.next_offset)
        if target != (self._unread[0].offset if self._unread else self._reader.position):
            self._unread.clear()
            self._reader.seek(target)

    def _send_record(self, record: Record, flight: Flight | None, now: float) -> int:
        """Queue the next packet of a message and return its size, or give the message up and return 0."""
        message = record.message
        if message.client_id == RETAIN and not self._has_retain_flag(record, flight):
            message = message.with_(client_id="")
        qos = message.qos if message.qos <= self._maximum_qos else self._maximum_qos
        if qos and self._retries.verdicts and self._outbox.set_aside_untried(message, flight):
            self._needs_commit = True
            return 0
        try:
            if flight is None or flight.stage is NEW:  # a QoS 2 flow does not expire [MQTT-4.3.3-7]
                self._encoder.check_age(record, now)
            if not qos:
                packet = self._encoder.encode(message, 0, 0, False, now)
            elif flight is not None and flight.stage is Stage.RELEASED:
                packet = self._encode_pubrel(flight.packet_id)
            else:
                flight = flight or self._progress.add_flight(record)
                self._progress.attempts += 1
                flight.attempt = self._progress.attempts
                packet = self._encoder.encode(message, qos, flight.packet_id, flight.is_duplicate, now)
        except MqttError as error:
            self._outbox.reject(message, flight, error)
            self._needs_commit = self._needs_commit or not isinstance(error, Obsolete)
            return 0
        if qos == 2 and flight is not None and flight.stage is NEW:
            self._packets += map(self._encode_pubrel, self._progress.take_doubtful_ids(flight.packet_id))
        self._packets.append(packet)
        if message.client_id == RETAIN:
            self._retained_at = now
            if qos or not message.payload:
                self.unconfirmed_topics.discard(message.topic_name)
            elif self._context.settings.clean_start or not self._context.settings.queue_offline:
                self.unconfirmed_topics.add(message.topic_name)
            if self._pace.spacing.record_sent(message.topic_name, now):
                self._retries.has_changed |= message.topic_name in self._progress.passed_over
        if self._pace.is_limited:
            self._pace.record_sent()
        if flight is not None and qos:
            flight.sent_at = now
            flight.is_duplicate = True
            self._unanswered += 1
            self._unanswered_bytes += record.size
            if qos == 2:
                flight.stage = max(flight.stage, Stage.PUBLISHED)
                self._needs_commit = True
            return len(packet)
        self._context.sent += 1
        self._pace.count_accepted(1, now)
        supersede_retained(self._progress, record)
        if flight is not None:  # this remote broker allows only QoS 0
            self._outbox.abandon(flight)
            return 0
        return len(packet)

    def _has_retain_flag(self, record: Record, flight: Flight | None) -> bool:
        support = self._retain_support
        if record.message.client_id != RETAIN or support.is_forbidden or not self._encoder.may_retain:
            return False
        return flight is None or not (flight.is_superseded or flight is support.trial)

    def _encode_pubrel(self, packet_id: int) -> bytes:
        return encode(Pubrel(packet_id), self._context.version)

    def _check_caught_up(self) -> None:
        last = self._last_old_offset
        if max(self._progress.next_offset, self._log.oldest) <= last:
            return
        histories = self._retries.histories
        old = [flight for flight in self._progress.flights.values() if flight.record.offset <= last]
        if all(flight in histories or self._retries.is_blocked(flight.topic_name) for flight in old):
            resolve(self.caught_up)

    # ---- answers

    def _handle_acknowledgements(self, packets: list[Acknowledgement]) -> None:
        if self._reader.closed:
            return
        flights = self._progress.flights
        pace = self._pace
        now = self._clock()
        sent_at = None
        accepted = 0
        for packet in packets:
            flight = flights.get(packet.packet_id)
            if type(packet) is Pubcomp and (flight is None or flight.stage is not Stage.RELEASED):
                # It answers a PUBREL that only freed the identifier, which may be in use again by now.
                self._progress.abandoned_ids.discard(packet.packet_id)
                self._released_ids.discard(packet.packet_id)
                continue
            if flight is None or flight.sent_at is None:
                continue
            sent_at = flight.sent_at
            if flight.attempt > self._last_answered:
                self._last_answered = flight.attempt
            is_refusal = packet.reason_code >= FIRST_FAILURE_CODE and type(packet) is not Pubcomp
            if type(packet) is Pubrec and not is_refusal:
                flight.stage = Stage.RELEASED
                flight.sent_at = now
                self._packets.append(self._encode_pubrel(flight.packet_id))
                self._needs_commit = True
                continue
            self._unanswered -= 1
            self._unanswered_bytes -= flight.record.size
            if is_refusal:
                pace.count_accepted(accepted, now)  # the refusal may start a measurement
                accepted = 0
                self._handle_refusal(flight, packet)
                continue
            accepted += 1
            self._handle_acceptance(flight, now)
        pace.count_accepted(accepted, now)
        if not self._unanswered:
            self._suspect = None
        if sent_at is not None:
            self._watchdog.record_answer(sent_at, now)
            self._discard_watchdog.record_answer(sent_at, now)
        self._continue_sending()

    def _handle_acceptance(self, flight: Flight, now: float) -> None:
        flights = self._progress.flights
        retries = self._retries
        is_oldest = next(iter(flights)) == flight.packet_id
        del flights[flight.packet_id]
        if flight is self._retain_support.trial:
            self._retain_support.record_passed_trial(flight)
            self._pace.forget()
        elif self._has_retain_flag(flight.record, flight):
            self._retain_support.is_confirmed = True
            self._pace.spacing.record_accepted(flight.topic_name, flight.sent_at or now)
        self._context.sent += not flight.is_repeat
        if flight.number > retries.last_accepted:
            retries.last_accepted = flight.number
        if self._pace.failed_topics or flight.has_failed:
            self._pace.examine_accepted(flight, now)
        if not is_oldest or self._progress.overtakers:
            self._outbox.finish(flight, is_accepted=True)
        elif retries.histories or retries.verdicts:
            retries.finish(flight, is_accepted=True)

    def _continue_sending(self) -> None:
        retries = self._retries
        if self._is_stalled or self._packets or self._needs_commit or retries.has_changed or retries.waiting:
            self._send()
        elif not self.caught_up.done():
            self._check_caught_up()

    def _handle_refusal(self, flight: Flight, packet: Acknowledgement) -> None:
        if packet.reason_code == ReasonCode.PACKET_IDENTIFIER_IN_USE:
            self._packets.append(self._encode_pubrel(flight.packet_id))
        flight.stage = NEW  # the identifier is free again [MQTT5 4.3.3]
        flight.is_duplicate = False
        flight.losses = 0
        self._retain_support.trial = None
        failure = FAILURE_BY_CODE.get(packet.reason_code, Failure.REFUSAL)
        reason = f"the remote broker answered {describe_reason(packet.reason_code, packet.properties)}"
        self._outbox.fail(flight, failure, reason)
        if flight.packet_id not in self._progress.flights:
            self._needs_commit = True

    def _find_unanswered(self) -> list[Flight]:
        return [flight for flight in self._progress.flights.values() if flight.sent_at is not None]

    def _check_discarded(self, now: float) -> bool:
        """Reconnect and return True if the remote broker seems to discard what exceeds its rate."""
        pace = self._pace
        watchdog = self._discard_watchdog
        if not (pace.may_slow_down and self._last_answered):
            watchdog.reset()
            return False
        overdue = watchdog.find_overdue(self._connection, self._find_unanswered(), now)
        lost = [flight for flight in overdue if flight.attempt < self._last_answered]
        # A broker that can refuse a message but answers none is more likely to be busy.
        if not watchdog.has_recent_answer(now) and (pace.is_slowed or not self._context.is_v5):
            lost = overdue if pace.is_slowed or len(overdue) >= MIN_STALLED else lost
        if len(lost) < (1 if pace.is_slowed else MIN_DISCARDED) or not pace.record_loss(lost, now):
            return False
        self.has_timed_out = True
        self._connection.abort("messages were not acknowledged, so they are sent again more slowly")
        return True

    def _check_unanswered(self, now: float) -> None:
        """Reconnect if unanswered messages hold up others. MQTT allows no resend on the same connection."""
        overdue = self._watchdog.find_overdue(self._connection, self._find_unanswered(), now)
        if not overdue:
            return
        first = min(overdue, key=lambda flight: (flight.sent_at, flight.record.offset))
        reason = "the remote broker does not acknowledge it"
        is_overtaken = self._retries.last_accepted > first.number
        if not is_overtaken and self._watchdog.has_recent_answer(now):
            return  # the remote broker is slow, but it advances
        has_followers = bool(self._retries.waiting) or first.topic_name in self._progress.passed_over
        if not (is_overtaken or has_followers or self._is_stalled or len(overdue) > 1):
            self._context.warn("retry", f"a message on {quote(first.topic_name)} is waiting: {reason}")
            resolve(self.caught_up)
            return
        if not is_overtaken:
            self._watchdog.extend_timeout()
        if len(overdue) >= MIN_DISCARDED:
            self._pace.record_loss(overdue, now)
        else:
            self._pace.spacing.explains(overdue, now)
        self._retain_support.trial = None
        first.has_failed = True
        history = self._retries.histories.get(first)
        is_alone = history is not None and history.is_overtaken  # its topic is not at fault
        for flight in [first] if is_alone else overdue:
            if flight.topic_name == first.topic_name:
                self._outbox.fail(flight, Failure.SILENCE, reason)
        self.has_timed_out = True
        self._connection.abort(f"a message on {quote(first.topic_name)} was not acknowledged")
