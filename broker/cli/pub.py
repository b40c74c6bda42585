"""Publish a message to any MQTT broker.

Without -m, the payload is all of standard input.

examples:
  pybroker pub -t greetings/first -m hello -r
  pybroker pub -h mqtt.example.org --cafile ca.pem -u ann -t lamp -m on

exit status:
  0 success, 1 the broker refused or cannot be reached, 2 bad flags or input
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys

from broker.cli.mqtt_client import add_connection_options, collect_messages, connected, topic_type
from broker.errors import BrokerError, ConfigError
from broker.outgoing.mqtt import describe_reason
from broker.outgoing.mqtt.protocol import FIRST_FAILURE_CODE
from broker.packet.packets import Publish
from broker.packet.reader import MAXIMUM_PACKET_SIZE
from broker.topic.name import check_topic_name


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("-t", dest="topic", required=True, type=topic_type(check_topic_name), help="the topic name")
    add("-m", dest="message", help="the payload (default: standard input)")
    add("-q", dest="qos", type=int, choices=range(3), help="the QoS (default: 1, which shows a refusal)")
    add("-r", dest="retain", action="store_true", help="retain the message; with -m '', delete it")
    add_connection_options(parser)


def run(args: argparse.Namespace) -> int:
    payload = _read_input() if args.message is None else os.fsencode(args.message)
    asyncio.run(_publish(args, payload))
    return 0


def _read_input() -> bytes:
    """Refuse empty input, so that a failed command before the pipe cannot delete a retained message."""
    payload = b""
    if sys.stdin is not None and not sys.stdin.isatty():
        payload = sys.stdin.buffer.read(MAXIMUM_PACKET_SIZE)
    if not payload:
        raise ConfigError("give the payload with -m or on standard input; -m '' sends an empty one")
    if len(payload) == MAXIMUM_PACKET_SIZE:
        raise ConfigError("standard input is too large: MQTT carries at most 256 MiB")
    return payload


async def _publish(args: argparse.Namespace, payload: bytes) -> None:
    async with connected(args) as connection:
        maximum_qos = connection.limits.maximum_qos
        qos = min(1, maximum_qos) if args.qos is None else args.qos
        if qos > maximum_qos:
            raise BrokerError(f"the server accepts no QoS above {maximum_qos}")
        with collect_messages(connection):
            answer = await connection.publish(Publish(args.topic, payload, qos, args.retain))
            if answer is None:
                await connection.ping()  # once the server answers, it has read the message
            elif answer.reason_code >= FIRST_FAILURE_CODE:
                reason = describe_reason(answer.reason_code, answer.properties)
                raise BrokerError(f"the server refused the message: {reason}")
