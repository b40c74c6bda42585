"""Subscribe at any MQTT broker, and print the messages.

A pipe or file gets each payload unchanged, followed by a line break. A terminal
gets escapes in place of control characters.

examples:
  pybroker sub -t '#' -v
  pybroker sub -t 'jobs/#' -q 1 -c -i worker -C 1
  pybroker sub -t '$share/workers/$queue/jobs' -C 1

exit status:
  0 success, 1 the broker refused or the connection ended, 2 bad flags
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import sys
from collections import deque
from collections.abc import Iterable
from contextlib import suppress

from broker.cli.log_format import ESCAPES
from broker.cli.mqtt_client import add_connection_options, collect_messages, connected, topic_type
from broker.errors import BrokerError, ReasonCode
from broker.outgoing.mqtt import ConnectionEnded, InvalidPublish, OutgoingConnection, describe_reason
from broker.outgoing.mqtt.connection import Incoming
from broker.outgoing.mqtt.protocol import FIRST_FAILURE_CODE
from broker.packet.enums import Version
from broker.packet.packets import NO_PROPERTIES, Properties, SubscribeRequest
from broker.queues.names import QUEUE
from broker.topic.name import check_topic_filter, split_share

TERMINAL_ESCAPES = {code: escape for code, escape in ESCAPES.items() if chr(code) not in "\n\t"}
NO_ACK_WAIT: Properties = {"user_property": [("ack-wait", "0")]}  # a slow pipe must not get a job twice
UNSTARTED: Properties = {"user_property": [("queue-unstarted", "true")]}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "-t",
        dest="topic_filters",
        metavar="FILTER",
        action="append",
        required=True,
        type=topic_type(check_topic_filter),
        help="a topic filter; repeatable",
    )
    add("-q", dest="qos", type=int, choices=range(3), help="the highest QoS (default: 0, or 1 for a queue)")
    add("-v", dest="with_topic", action="store_true", help="print the topic before each payload")
    add("-C", dest="count", type=_count, help="exit after this many messages")
    add("-E", dest="only_subscribe", action="store_true", help="exit once subscribed; useful with -c")
    add_connection_options(parser)


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"expected a number from 1, got {text!r}")
    return int(text)


def run(args: argparse.Namespace) -> int:
    if sys.stdout is None:
        raise BrokerError("standard output is closed")
    asyncio.run(_receive(args))
    return 0


async def _receive(args: argparse.Namespace) -> None:
    """Acknowledge a message only after printing it, so that a persistent session keeps the others."""
    async with connected(args) as connection:
        with collect_messages(connection) as early_packets:
            await _subscribe(connection, args.topic_filters, args.qos)
        waiting = deque(early_packets)
        early_packets.clear()
        count = 0 if args.only_subscribe else args.count
        for _ in itertools.count() if count is None else range(count):
            if not waiting:
                waiting.extend(await connection.receive())
            packet = waiting.popleft()
            _print(packet, args.with_topic)
            connection.acknowledge(packet)
        if not args.is_persistent:  # a refusal would delete an ordinary message of a kept session
            await _give_back_jobs(connection, args.topic_filters, waiting)


async def _give_back_jobs(
    connection: OutgoingConnection, topic_filters: list[str], waiting: Iterable[Incoming]
) -> None:
    """Return the jobs that a queue has sent ahead, so that they do not count as failed attempts."""
    queues = list(filter(_is_queue, topic_filters))
    if not queues or connection.version is not Version.MQTT_5:
        return
    with collect_messages(connection) as late_packets, suppress(ConnectionEnded):
        await connection.unsubscribe(queues)
    for packet in (*waiting, *late_packets):
        if _is_job(packet):
            connection.acknowledge(packet, ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR, UNSTARTED)


def _is_job(packet: Incoming) -> bool:
    """Another broker's `$queue/` adds no such properties, and would discard a refused message."""
    if isinstance(packet, InvalidPublish):
        return False
    return dict(packet.properties.get("user_property", ())).keys() >= {"queue", "epoch"}


def _is_queue(topic_filter: str) -> bool:
    return split_share(topic_filter)[1].startswith(QUEUE)


async def _subscribe(connection: OutgoingConnection, topic_filters: list[str], qos: int | None) -> None:
    """A queue gets QoS 1 by default, because at QoS 0 all that it sends counts as done."""
    requests = [
        SubscribeRequest(each, int(_is_queue(each)) if qos is None else qos) for each in topic_filters
    ]
    has_options = connection.version is Version.MQTT_5 and any(map(_is_queue, topic_filters))
    answer = await connection.subscribe(requests, NO_ACK_WAIT if has_options else NO_PROPERTIES)
    for topic_filter, reason_code in zip(topic_filters, answer.reason_codes, strict=False):
        if reason_code >= FIRST_FAILURE_CODE:
            reason = describe_reason(reason_code, answer.properties)
            raise BrokerError(f"the server refused the subscription to {topic_filter!r}: {reason}")


def _print(packet: Incoming, with_topic: bool) -> None:
    if isinstance(packet, InvalidPublish):
        raise BrokerError(f"the server sent an invalid message on {packet.topic_name!r}: {packet.error}")
    line = packet.payload
    if with_topic:
        line = b"%s %s" % (packet.topic_name.encode(), line or b"(null)")
    if not line:
        return
    if sys.stdout.isatty():
        text = line.decode(errors="backslashreplace").translate(TERMINAL_ESCAPES)
        line = text.encode(sys.stdout.encoding, "backslashreplace")
    try:
        sys.stdout.buffer.write(line + b"\n")
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        raise
    except OSError as error:
        raise BrokerError(f"cannot write to standard output: {error.strerror}") from None
