"""Use a broadcast queue in Consul.

These commands start no broker. They take the ACL token from CONSUL_HTTP_TOKEN
and the certificate authority for HTTPS from CONSUL_CACERT.

examples:
  pybroker bq publish --type HA '{"state": "failed"}'
  pybroker bq follow --node node-1
  pybroker bq status --consul http://127.0.0.1:8500

exit status:
  0 success, 1 Consul refused or cannot be reached, or output failed,
  2 bad arguments or input, or a missing extra, 3 the node has another receiver
"""

from __future__ import annotations

import argparse
import asyncio
import base64
import codecs
import concurrent.futures
import contextlib
import dataclasses
import json
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Sequence
from typing import TypeVar

from broker.broadcast import BroadcastQueue, PublishTimeout, ReceiverActive, envelope
from broker.broadcast.consul.publisher import MAX_MESSAGE_BYTES, check_size
from broker.cli import log_format
from broker.errors import BrokerError, ConfigError, PacketTooLarge
from broker.runtime import system
from broker.runtime.futures import start_task

T = TypeVar("T")

READ_BYTES = 65536
STOP_GRACE_SECONDS = 2.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    commands = parser.add_subparsers(
        title="commands", required=True, metavar="publish|follow|status|trim|forget"
    )

    def add_command(action: Callable[..., object]) -> Callable[..., object]:
        command = commands.add_parser(action.__name__, help=action.__doc__, description=action.__doc__)
        command.set_defaults(action=action)
        add = command.add_argument_group("Consul options").add_argument
        add("--consul", metavar="URL", help="default: CONSUL_HTTP_ADDR or http://127.0.0.1:8500")
        add("--prefix", default="bq", help="key prefix of the messages (default: bq)")
        add("--counter-key", default="epoch", metavar="KEY", help="key of the counter (default: epoch)")
        add(
            "--timeout", type=_at_least(0.0), default=10.0, metavar="SECONDS", help="time limit (default: 10)"
        )
        return command.add_argument

    add = add_command(publish)
    add("payload", nargs="?", metavar="PAYLOAD", help="a JSON value (default: each line of standard input)")
    add("--type", default=envelope.DEFAULT_TYPE, help="the message_type field (default: %(default)s)")
    add("--raw", action="store_true", help="store the text unchanged")
    add = add_command(follow)
    add("--node", required=True, help="the name under which progress is stored")
    add("--count", type=_at_least(0), help="exit after this many messages")
    add("--start", choices=["oldest", "newest"], default="oldest", help="for a new node (default: oldest)")
    add("--wait", type=_at_least(0.0), default=0.0, metavar="SECONDS", help="wait for the lock (default: 0)")
    add_command(status)
    add = add_command(trim)
    add("--keep", type=_at_least(0), metavar="N", help="keep this many even if read (default: 1000)")
    add(
        "--maximum-messages",
        type=_at_least(1),
        metavar="N",
        help="keep no more even if unread (default: 10000)",
    )
    add = add_command(forget)
    add("node", metavar="NODE")


def _at_least(minimum: float) -> Callable[[str], float]:
    """Return an argparse type for numbers of the same type as *minimum*."""

    def number(text: str) -> float:
        value = type(minimum)(text)
        if not value >= minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum:g}, got {text}")
        return value

    return number


def run(args: argparse.Namespace) -> int:
    log_format.configure("warning", "text")
    if sys.stdout is None:
        raise BrokerError("standard output is closed")
    queue = BroadcastQueue.consul(
        args.consul, prefix=args.prefix, counter_key=args.counter_key, timeout=args.timeout
    )
    try:
        asyncio.run(args.action(queue, args))
    except ReceiverActive as error:
        print(f"pybroker: {error}", file=sys.stderr)
        return 3
    return 0


async def publish(queue: BroadcastQueue, args: argparse.Namespace) -> None:
    """Store messages and print their numbers."""
    if args.payload is not None:
        message = _encode(os.fsencode(args.payload), args, "PAYLOAD")
        async with queue:
            await _store(queue, [message])
        return
    line_number = 0
    async with queue:
        async for lines in _input_lines():
            messages = []
            try:
                for line in lines:
                    line_number += 1
                    if args.raw or line.strip():
                        messages.append(_encode(line.removesuffix(b"\r"), args, f"line {line_number}"))
            finally:
                await _store(queue, messages)  # the lines before a bad one are published


def _encode(text: bytes, args: argparse.Namespace, source: str) -> bytes:
    try:
        check_size(text)
        if not args.raw:
            text = envelope.wrap(envelope.json_line(text.removeprefix(codecs.BOM_UTF8)), args.type)
            check_size(text)
    except PacketTooLarge as error:
        raise ConfigError(f"{source}: {error}") from None
    except ValueError as error:
        raise ConfigError(f"{source} is not JSON ({error}); use --raw to store it unchanged") from None
    return text


async def _store(queue: BroadcastQueue, messages: list[bytes]) -> None:
    numbers: Sequence[int] = ()
    try:
        numbers = await queue.publish_many(messages)
    except PublishTimeout as error:
        numbers = error.numbers
        raise
    finally:
        _write(b"".join(b"%d\n" % number for number in numbers))


async def _input_lines() -> AsyncIterator[list[bytes]]:
    """Yield the lines of standard input as they arrive. An oversized line is yielded before it ends."""
    if sys.stdin is None:
        raise ConfigError("standard input is closed: pass PAYLOAD as an argument")
    partial = b""
    while chunk := await _in_daemon_thread(lambda: os.read(sys.stdin.fileno(), READ_BYTES)):
        *lines, partial = (partial + chunk).split(b"\n")
        if len(partial) > MAX_MESSAGE_BYTES + len(b"\r"):
            lines.append(partial)
            partial = b""
        yield lines
    if partial:
        yield [partial]


async def follow(queue: BroadcastQueue, args: argparse.Namespace) -> None:
    """Print a node's unread messages as JSON Lines and wait for more."""
    idle = asyncio.Event()
    idle.set()

    async def print_message(number: int, data: bytes) -> None:
        try:
            line = b'{"number":%d,"message":%s}\n' % (number, envelope.json_line(data))
        except ValueError:
            line = b'{"number":%d,"base64":"%s"}\n' % (number, base64.b64encode(data))
        idle.clear()
        try:
            await _in_daemon_thread(lambda: _write(line))  # a full pipe must not stop the lock's renewal
        finally:
            idle.set()

    async def receive() -> None:
        async with queue:
            await queue.follow(
                args.node, print_message, start=args.start, count=args.count, wait=args.wait, on_error="stop"
            )

    stop = asyncio.Event()
    for number in system.stop_signals():
        system.add_signal_handler(number, lambda _: stop.set())
    receiving = start_task(receive())
    receiving.add_done_callback(lambda _: stop.set())
    await stop.wait()
    with contextlib.suppress(TimeoutError):  # a line that gets printed should also get marked
        async with asyncio.timeout(STOP_GRACE_SECONDS):
            await idle.wait()
    receiving.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await receiving


async def status(queue: BroadcastQueue, args: argparse.Namespace) -> None:
    """Print the stored range and each node's progress as JSON."""
    async with queue:
        _write(json.dumps(dataclasses.asdict(await queue.status())).encode() + b"\n")


async def trim(queue: BroadcastQueue, args: argparse.Namespace) -> None:
    """Delete old messages and print how many."""
    async with queue:
        _write(b"%d\n" % await queue.trim(args.keep, args.maximum_messages))


async def forget(queue: BroadcastQueue, args: argparse.Namespace) -> None:
    """Delete a node's mark, so that trim no longer waits for it."""
    async with queue:
        if not await queue.forget(args.node):
            print(f"pybroker: node {args.node!r} had no mark", file=sys.stderr)


def _write(data: bytes) -> None:
    """Write to standard output without buffering."""
    try:
        while data:
            data = data[os.write(sys.stdout.fileno(), data) :]
    except OSError as error:
        raise BrokerError(f"cannot write to standard output: {error.strerror}") from None


async def _in_daemon_thread(function: Callable[[], T]) -> T:
    """Like `asyncio.to_thread`, but a call that is still blocked does not keep the process alive."""
    future: concurrent.futures.Future[T] = concurrent.futures.Future()

    def work() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

    threading.Thread(target=work, daemon=True).start()
    return await asyncio.wrap_future(future)
