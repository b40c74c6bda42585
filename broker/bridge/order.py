"""Make each topic end with its newest message, although a retry arrives after later ones.

The newest message that has overtaken an unfinished one is kept as its topic's *overtaker*. If the earlier
message is then accepted on a later attempt, the overtaker is sent once more. Only QoS 1 allows that. At any
QoS, an overtaken message loses its RETAIN flag, so that it cannot replace a newer retained value.
"""

from __future__ import annotations

from broker.bridge.context import RETAIN
from broker.bridge.progress import Flight, Progress
from broker.queues.storage import Record


def supersede_retained(progress: Progress, record: Record) -> None:
    """Record that *record* has reached the remote broker. Earlier messages of its topic are not retained."""
    message = record.message
    if message.client_id == RETAIN:
        overtaker = progress.overtakers.get(message.topic_name)
        for flight in (*progress.flights.values(), overtaker):
            if flight and flight.record.offset < record.offset and flight.topic_name == message.topic_name:
                flight.is_superseded = True


def finish_in_order(progress: Progress, flight: Flight, is_accepted: bool) -> Flight | None:
    """Handle a flight that has left `progress.flights`. Return a new one that must be sent, if any."""
    topic_name = flight.topic_name
    offset = flight.record.offset
    others = [each.record.offset for each in progress.flights.values() if each.topic_name == topic_name]
    overtaker = progress.overtakers.get(topic_name)
    if is_accepted:
        supersede_retained(progress, flight.record)
        if overtaker is None or overtaker.record.offset < offset:
            overtaker = progress.overtakers[topic_name] = flight
        elif flight.attempt > overtaker.attempt:
            overtaker.needs_repeat = True
    if overtaker is None or any(each < overtaker.record.offset for each in others):
        return None
    del progress.overtakers[topic_name]
    has_successor = bool(others) or topic_name in progress.passed_over
    if not overtaker.needs_repeat or has_successor or overtaker.record.message.qos != 1:
        return None
    repeat = progress.add_flight(overtaker.record)
    repeat.is_superseded = overtaker.is_superseded
    repeat.is_repeat = True
    return repeat
