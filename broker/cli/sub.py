"""Subscribe at any MQTT broker, and print the messages.

A pipe or file gets each payload unchanged, followed by a line break. A terminal
gets escapes in place of control characters.

examples:
  pybroker sub -t '#' -v
  pybroker sub -t 'jobs/#' -q 1 -c -i worker -C 1

exit status:
  0 success, 1 the broker refused or the connection ended, 2 bad flags
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import sys
from collections import deque

from broker.cli.log_format import ESCAPES
from broker.cli.mqtt_client import add_connection_options, collect_messages, connected, topic_type
from broker.errors import BrokerError
from broker.outgoing.mqtt import InvalidPublish, OutgoingConnection, describe_reason
from broker.outgoing.mqtt.connection import Incoming
from broker.outgoing.mqtt.protocol import FIRST_FAILURE_CODE
from broker.packet.packets import SubscribeRequest
from broker.topic.name import check_topic_filter

TERMINAL_ESCAPES = {code: escape for code, escape in ESCAPES.items() if chr(code) not in "\n\t"}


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
    add("-q", dest="qos", type=int, choices=range(3), default=0, help="the highest QoS (default: 0)")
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
        if args.only_subscribe:
            return
        waiting = deque(early_packets)
        early_packets.clear()
        for _ in range(args.count) if args.count else itertools.count():
            if not waiting:
                waiting.extend(await connection.receive())
            packet = waiting.popleft()
            _print(packet, args.with_topic)
            connection.acknowledge(packet)


async def _subscribe(connection: OutgoingConnection, topic_filters: list[str], qos: int) -> None:
    answer = await connection.subscribe(SubscribeRequest(each, qos) for each in topic_filters)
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
