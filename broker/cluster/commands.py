"""Requests and events between nodes. NATS delivers each at most once."""

from __future__ import annotations

import logging
from collections.abc import Callable

from broker.cluster.connection import Msg, NatsConnection
from broker.cluster.errors import Fenced, NoAnswer
from broker.core.cluster import CommandHandler

log = logging.getLogger("broker.cluster")

EventCallback = Callable[[str, bytes], None]  # the sender's node ID and the data

# The first byte of a reply.
SUCCESS = b"+"
FAILURE = b"-"


class Commands:
    def __init__(self, nats: NatsConnection, prefix: str) -> None:
        self.handlers: dict[str, CommandHandler] = {}
        self.listeners: dict[str, EventCallback] = {}
        self._nats = nats
        self._lease = nats.lease
        self._prefix = prefix

    async def ask(self, node_id: str, name: str, data: bytes = b"", timeout: float = 1.0) -> bytes:
        """Send a request once and return the answer. Raise NoAnswer, also if the handler fails."""
        if node_id == self._lease.node_id:
            reply = await self._run_handler(name, data)
        else:
            reply = await self._nats.request(f"{self._prefix}.cmd.{node_id}", data, timeout, {"Name": name})
        if not reply.startswith(SUCCESS):
            raise NoAnswer(f"node {node_id} could not carry out the {name} request")
        return reply[1:]

    def emit(self, name: str, data: bytes) -> None:
        """Send an event to all other nodes, if NATS is connected."""
        self._nats.check_size(len(data))
        self._lease.spawn(self.send_event(name, data))

    async def send_event(self, name: str, data: bytes) -> None:
        headers = {"Name": name, "Sender": self._lease.node_id}
        await self._nats.send(f"{self._prefix}.cmd.all", data, "", headers)

    def receive(self, message: Msg) -> None:
        headers = message.headers or {}
        name = headers.get("Name", "")
        if message.reply:
            self._lease.spawn(self._answer(name, message))
        elif name in self.listeners:
            try:
                self.listeners[name](headers["Sender"], message.data)
            except Exception:
                log.exception("cannot handle the %s event of another node", name)

    async def _answer(self, name: str, request: Msg) -> None:
        reply = await self._run_handler(name, request.data)
        await self._nats.send(request.reply, reply if len(reply) <= self._nats.max_bytes else FAILURE)

    async def _run_handler(self, name: str, data: bytes) -> bytes:
        if name not in self.handlers:  # the feature is disabled on this node
            return FAILURE
        try:
            return SUCCESS + await self.handlers[name](data)
        except Fenced:
            raise
        except Exception:
            log.exception("cannot answer the %s request of another node", name)
            return FAILURE
