"""Keep one bridge connected and subscribed."""

from __future__ import annotations

import asyncio
import json
import random

from broker.bridge.backlog import Backlog
from broker.bridge.client import tls_context
from broker.bridge.connection import Connection, RemoteSession
from broker.bridge.context import BridgeContext, log
from broker.bridge.receiver import Receiver
from broker.bridge.sender import Sender
from broker.config.bridge import Bridge, RemoteAddress, parse_remote_address
from broker.core.state import Core
from broker.errors import MqttError
from broker.futures import cancel_and_wait
from broker.packet.message import Message
from broker.queue_storage import Logs

STABLE_SECONDS = 10.0  # a connection that lasts this long resets the back-off
TRIM_INTERVAL_SECONDS = 0.25


class Link:
    def __init__(self, core: Core, logs: Logs, settings: Bridge) -> None:
        if settings.ca or settings.certificate:
            tls_context(settings)  # report unreadable files before the broker starts
        self._core = core
        self._settings = settings
        self._context = BridgeContext(core, settings)
        core.access.reserved_client_ids.add(self._context.source.client_id)
        self._connections = 0
        self._note_key = f"bridge/{settings.name}"
        self.backlog = Backlog(self._context, logs)

    def gauges(self) -> dict[str, int]:
        context = self._context
        values = {
            "connected": int(context.is_connected),
            "connections": self._connections,
            "sent": context.sent,
            "received": context.received,
            **self.backlog.gauges(),
        }
        return {f"bridges/{self._settings.name}/{name}": value for name, value in values.items()}

    async def run(self) -> None:
        """Connect again and again, until cancelled."""
        settings = self._settings
        addresses = [parse_remote_address(text) for text in (settings.address, *settings.fallback_addresses)]
        delay = settings.retry_delay
        while True:
            for address in addresses:
                connections = self._connections
                began = self._core.clock()
                # In its own task, because a failing TaskGroup can swallow the cancellation of its parent.
                attempt = asyncio.create_task(self._attempt(address))
                try:
                    await asyncio.shield(attempt)
                finally:
                    await cancel_and_wait([attempt])
                    await self.backlog.trim()
                if self._connections > connections:
                    if self._core.clock() - began >= STABLE_SECONDS:
                        delay = settings.retry_delay
                    break
            await asyncio.sleep(delay * random.uniform(0.5, 1))
            delay = max(settings.retry_delay, min(2 * delay, settings.maximum_retry_delay))

    async def _attempt(self, address: RemoteAddress) -> None:
        """Use one connection until it ends, and log why."""
        context = self._context
        try:
            await self._serve(address)
        except* (MqttError, OSError) as errors:
            what = "lost the connection to" if context.is_connected else "cannot connect to"
            cause = str(errors.exceptions[0])
            if "protocol" in cause and not context.is_connected:
                cause += '; try version = "3.1.1"' if context.is_v5 else "; try bridge_bit = false"
            context.warn("connection", f"{what} {address}: {cause!r:.300}")
        except* Exception:
            log.exception("bridge %s: unexpected error", self._settings.name)
        finally:
            context.is_connected = False
            self.backlog.close()

    async def _serve(self, address: RemoteAddress) -> None:
        context = self._context
        connection = Connection(context, address)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(connection.watch())
                session = await connection.session
                context.is_connected = True
                self._connections += 1
                log.info("bridge %s: connected to %s", self._settings.name, address)
                tasks.create_task(Receiver(context, connection).run())
                tasks.create_task(self._trim_periodically())
                is_known = self._core.notes.get(self._note_key) is not None
                await self._subscribe(connection, is_known, two_way=False)
                await self._synchronize(connection, session)
                sender = Sender(context, self.backlog, connection, session)
                tasks.create_task(sender.run())
                # Subscribing fetches retained messages, which must not replace newer ones in the backlog.
                await sender.caught_up.wait()
                await self._subscribe(connection, is_known, two_way=True)
        finally:
            await connection.close()

    async def _trim_periodically(self) -> None:
        while True:
            await asyncio.sleep(TRIM_INTERVAL_SECONDS)
            await self.backlog.trim()

    async def _subscribe(self, connection: Connection, is_known: bool, two_way: bool) -> None:
        """Subscribe even if the session exists: the connection that created it may have ended too soon."""
        rules = [rule for rule in self._context.incoming_rules if rule.is_two_way == two_way]
        answers = [connection.subscribe(rule.topic_filter, rule.qos, is_known) for rule in rules]
        for rule, answer in zip(rules, answers, strict=True):
            (reason,) = await answer
            if reason.is_failure:
                self._context.warn("subscribe", f"cannot subscribe to {rule.topic_filter!r}: {reason}")

    async def _synchronize(self, connection: Connection, session: RemoteSession) -> None:
        """Bring the remote broker up to date after a new session or a change of the topic rules."""
        context = self._context
        settings = self._settings
        current = {
            "in": [rule.topic_filter for rule in context.incoming_rules],
            "out": [f"{rule.topic_filter} {rule.new_prefix}" for rule in context.outgoing_rules],
        }
        previous = json.loads(self._core.notes.get(self._note_key) or b"{}")
        retain = settings.retain and session.retain_available
        if retain and (not session.is_present or previous.get("out") != current["out"]):
            await self.backlog.add_retained()
            await self._core.journal.drain(STABLE_SECONDS)
        for topic_filter in set(previous.get("in", ())).difference(current["in"]):
            await connection.unsubscribe(topic_filter)
        if current != previous:
            self._core.notes.put(self._note_key, json.dumps(current).encode())
        if settings.state_topic:
            await connection.publish(Message(settings.state_topic, b"1", 0, retain))
