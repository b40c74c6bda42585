"""The state that all cable connections share."""

from __future__ import annotations

import logging
import traceback
from inspect import isawaitable
from typing import Any, Protocol

from broker.cable.calls import CallQueue
from broker.cable.controller import CallDiscarded, CallNotSent, Controller, ControllerError
from broker.cable.presence import Presence
from broker.cable.publications import RemoteDisconnect
from broker.cable.sessions import Owner, Revocation, Sessions
from broker.cable.streams import CableStreams
from broker.cable.timers import Timers
from broker.cable.tokens import CableTokens
from broker.core.state import Core
from broker.errors import MqttError, NotAuthorized
from broker.hook.cancellation import wait_for_hook
from broker.queues.storage import Logs
from broker.runtime.diagnostics import LogLimiter, quote
from broker.runtime.extension import replaceable

logger = logging.getLogger("broker.cable")


class Revocable(Protocol):
    def disconnect(self, reason: str, reconnect: bool) -> None: ...


class Hub:
    """Holds the streams, sessions, presence sets and controller of one broker."""

    is_clustered = False

    def __init__(self, core: Core, logs: Logs) -> None:
        self.core = core
        self.settings = core.config.cable
        self.log = LogLimiter(logger, core.clock)
        self.streams, self.presence, self.sessions = self.make_state(logs)
        self.timers = Timers()
        self.tokens = CableTokens(self.settings) if self.settings.token_secret else None
        self.controller = Controller()
        self.calls = CallQueue(self.settings, core.budget)
        self.owners: dict[Revocable, Owner] = {}  # the connections that have been welcomed
        self.errors = dict.fromkeys(("command", "subscription", "slow", "controller", "unsent", "redis"), 0)

    @replaceable
    def make_state(self, logs: Logs) -> tuple[CableStreams, Presence, Sessions]:
        """Return the parts that a cluster shares between its nodes. The constructor calls this."""
        streams = CableStreams(self.core, logs if self.settings.history else None)
        return streams, Presence(streams), Sessions(self.core, self.log)

    @property
    @replaceable
    def maximum_body_size(self) -> int:
        """The most bytes that a publisher may send at once."""
        return self.core.config.limits.maximum_packet_size

    @replaceable
    def check_available(self) -> None:
        """Raise MqttError if clients and publishers should try another node of the cluster."""

    def report(self, kind: str, subject: str, text: str, level: int = logging.INFO) -> None:
        """Count an error and write a rate-limited log line. The caller quotes any text from a peer."""
        self.errors[kind] += 1
        self.log.log(level, kind, subject, "%s: %s", subject, text)

    async def call(self, controller: Controller, method: str, *arguments: Any) -> None:
        """Call a controller. Raise MqttError if it refuses, or log and raise ControllerError if it fails."""
        name = f"{type(controller).__name__}.{method}"
        try:
            result = getattr(controller, method)(*arguments)
            if controller.is_remote:
                result = await result
            elif isawaitable(result):
                result = await wait_for_hook(result, self.core.config.capacity.hook_timeout)
            if method in ("connect", "subscribe") and not isinstance(result, bool | None):
                raise ControllerError(f"must return True, False or None, got {type(result).__name__}")
        except (MqttError, CallDiscarded):
            raise
        except CallNotSent as error:
            self.report("unsent", name, f"gave up a call: {error}", logging.WARNING)
            raise
        except Exception as error:
            self.report("controller", name, _describe(error), logging.ERROR)
            raise ControllerError("the controller failed") from error
        if result is False:
            raise NotAuthorized(f"refused by {name}")

    @replaceable
    async def revoke(self, revocation: Revocation, reconnect: bool) -> int:
        """Close the matching connections and delete their sessions. Return the number of connections.

        Wait until a crash cannot bring the sessions back, or raise StoreUnavailable.
        """
        journal = self.core.journal
        changes = journal.change_count
        count = self.revoke_locally(revocation, reconnect)
        await journal.wait_committed(journal.require_commit(changes) or journal.pending_batch)
        return count

    def revoke_locally(self, revocation: Revocation, reconnect: bool) -> int:
        """Like `revoke` for this broker's own connections and sessions, without waiting for the store."""
        sockets = [socket for socket, owner in self.owners.items() if revocation.matches(owner)]
        for socket in sockets:
            socket.disconnect("remote", reconnect)
        self.sessions.revoke(revocation)
        return len(sockets)

    async def disconnect(self, command: RemoteDisconnect) -> int:
        return await self.revoke(Revocation("identity", command.identity), command.reconnect)


def _describe(error: Exception) -> str:
    if isinstance(error, ControllerError):
        return str(error)
    frames = "".join(traceback.format_tb(error.__traceback__))
    return f"{type(error).__name__}: {quote(str(error))}\n{frames.rstrip()}"
