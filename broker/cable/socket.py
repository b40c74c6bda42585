"""One cable connection: its handshake, commands, pings and end."""

from __future__ import annotations

import asyncio
import random
import re
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace

from broker.cable.admission import Admission, DepartureWatch, seal_sid
from broker.cable.controller import CallNotSent, Connection, Controller, ControllerError
from broker.cable.hub import Hub
from broker.cable.protocol import EXTENDED, SUBPROTOCOLS, CommandError, frame, parse_object
from broker.cable.sessions import Owner, Session
from broker.cable.signing import sid_digest
from broker.cable.subscription import Command, Subscription
from broker.errors import HookUnavailable, MqttError, ReasonCode
from broker.hook.base import ClientInfo
from broker.hook.login import LoginExpired
from broker.packet.packets import SubscribeRequest
from broker.runtime.diagnostics import quote
from broker.runtime.timing import sleep
from broker.runtime.unix_time import unix_time
from broker.transport.base import Peer, RawConnection
from broker.transport.frames import CloseCode, text_frame
from broker.transport.http11 import Request
from broker.web.json_text import JsonError, split_object, string_value
from broker.web.service import may_connect_later
from broker.web.socket import SocketGroup, WebSocket

MAX_MALFORMED_MESSAGES = 10
MAX_TASKS = 64  # with this many subscriptions asking or replaying, further commands wait
SMALL_SESSION_SUBSCRIPTIONS = 16  # saving a larger session after every change would take quadratic time
RESTORES_PER_STEP = 100
MIN_PING_SECONDS = 0.1  # for the parameter `pi`
PING_UNITS = {"ms": 10**3, "ns": 10**9}
PONG = frame(type="pong")
OUTPUT_FULL = "too much unsent data (limits.maximum_outbound_bytes, capacity.maximum_bytes)"

# The Reason Code that `on_disconnect` gets for each reason of the protocol.
REASON_CODES = {
    "unauthorized": ReasonCode.NOT_AUTHORIZED,
    "token_expired": ReasonCode.NOT_AUTHORIZED,
    "server_restart": ReasonCode.SERVER_SHUTTING_DOWN,
    "remote": ReasonCode.ADMINISTRATIVE_ACTION,
    "no_pong": ReasonCode.KEEP_ALIVE_TIMEOUT,
    "too_slow": ReasonCode.QUOTA_EXCEEDED,
}


class CableSocket(WebSocket):
    """Commands run in order, except that asking or replaying does not delay other identifiers."""

    __slots__ = (
        "_after_drain", "_malformed", "_ping_seconds", "_ping_unit", "_request_bytes", "_tasks", "acl",
        "connection", "digest", "extended", "feed_count", "hub", "info", "lineage", "needs_on_connect",
        "owes_disconnect", "subscriptions",
    )  # fmt: skip

    info: ClientInfo  # set once the client is accepted

    def __init__(self, group: SocketGroup, hub: Hub, raw: RawConnection, peer: Peer) -> None:
        super().__init__(group, raw, peer)
        self.hub = hub
        self.connection = Connection(secrets.token_urlsafe(16), peer.address, peer.local)
        self.digest = self.connection.client_id
        self.subscriptions: dict[str, Subscription] = {}
        self.feed_count = 0
        self.extended = False
        self.owes_disconnect = False  # the controller must hear of the connection's end
        self.needs_on_connect = False
        self.acl: object = None  # the claim of its AnyCable token
        self.lineage = self.digest
        self._tasks: dict[asyncio.Task[None], str] = {}  # with their identifiers, oldest first
        self._after_drain: dict[Callable[[], None], None] = {}
        self._malformed = 0
        self._request_bytes = 0
        self._ping_seconds = hub.settings.ping_interval
        self._ping_unit = 1

    # ---- the handshake

    async def handshake(self, request: Request) -> None:
        hub = self.hub
        hub.check_available()
        subprotocol = request.subprotocol(SUBPROTOCOLS)
        self.extended = subprotocol == EXTENDED
        self._read_request(request)
        admission = Admission(self, request)
        self.accept(request, subprotocol)
        hub.timers.start(hub.core.config.limits.authentication_timeout, self._time_out)
        if hub.controller.is_remote and not self._raw.has_unread():
            self._raw.attach(DepartureWatch(self.close))
        try:
            self.info = (await admission.run()).info
        except CallNotSent:
            self.close_as_busy()
            return
        except ControllerError as error:
            self.close(CloseCode.INTERNAL_ERROR, str(error))
            return
        except MqttError as refusal:
            self._refuse(refusal, admission.has_remote_reply and not self.owes_disconnect)
            return
        connection = self.connection
        if admission.session is not None:
            await self._restore(admission.old_sid, admission.session)
        elif not admission.has_remote_reply:
            self.send(frame(type="welcome", sid=connection.sid))
        if self.closed:
            return
        self.transmit(connection.transmissions)
        hub.owners[self] = Owner(connection.identity, self.info.user_name, self.lineage)
        if self.extended:
            hub.sessions.open(connection.sid, self)
        hub.timers.cancel(self._time_out)
        hub.timers.start(self._ping_seconds * random.uniform(0.5, 1.5), self._ping)

    def _read_request(self, request: Request) -> None:
        parameters = request.parameters()
        self._ping_unit = PING_UNITS.get(parameters.get("ptp", ""), 1)
        interval = parameters.get("pi", "")
        if re.fullmatch(r"[0-9]{1,4}(\.[0-9]+)?", interval) and float(interval):
            self._ping_seconds = max(float(interval), MIN_PING_SECONDS)
        if type(self.hub.controller) is Controller:
            return  # nothing would read the URL and the headers
        scheme = "https" if self.peer.transport == "wss" else "http"
        query = request.query and f"?{request.query}"
        self.connection = replace(
            self.connection,
            sid=seal_sid(self.connection.sid, request, self.hub.settings),
            url=f"{scheme}://{request.only('host')}{request.path}{query}",
            headers={
                name: ("; " if name == "cookie" else ", ").join(values)
                for name, values in request.headers.items()
            },
        )
        self.digest = self.lineage = self.connection.client_id
        self._request_bytes = len(self.connection.url) + len(repr(self.connection.headers))
        self.hub.core.budget.reserve(self._request_bytes)

    def _refuse(self, refusal: MqttError, by_application: bool) -> None:
        if may_connect_later(refusal):  # `unauthorized` would stop the client from trying again
            self.close(CloseCode.TRY_AGAIN_LATER, "the broker cannot accept the connection now")
        elif by_application:
            self.transmit(self.connection.transmissions)
            self.close()
        else:
            self.disconnect("token_expired" if isinstance(refusal, LoginExpired) else "unauthorized", False)

    def _time_out(self) -> None:
        cause = "; the application may be too slow" if self.hub.controller.is_remote else ""
        self.report("slow", f"the login took too long (limits.authentication_timeout){cause}")
        self._refuse(MqttError("the login took too long", ReasonCode.SERVER_BUSY), False)

    async def _restore(self, old_sid: str, session: Session) -> None:
        hub = self.hub
        sid = self.connection.sid
        self.lineage = session.lineage
        self.connection.transmissions = [
            text for text in self.connection.transmissions if parse_object(text).get("type") != "welcome"
        ]
        grants = await self._authorize_again(session)
        if not hub.sessions.is_valid(old_sid, session):  # revoked or expired while the hooks ran
            self.disconnect("remote", True)
        if self.closed:
            return
        for subscription in tuple(self.subscriptions.values()):
            if subscription in grants:
                with suppress(MqttError):
                    subscription.accept(grants[subscription])
            subscription.is_held = True
            if not subscription.accepted:  # the client subscribes again and gets a proper answer
                subscription.close()
            elif topic_name := subscription.presence_topic:
                hub.presence.restore(sid_digest(old_sid), self.digest, topic_name)
        self.send(frame(type="welcome", sid=sid, restored=True, restored_ids=list(self.subscriptions)))
        hub.timers.start(hub.settings.restore_hold, self._end_hold)

    async def _authorize_again(self, session: Session) -> dict[Subscription, dict[str, SubscribeRequest]]:
        """Ask `on_subscribe` about the session's streams, because access rules may have changed."""
        grants = {}
        for count, (identifier, (streams, state)) in enumerate(session.subscriptions.items(), 1):
            if self.closed:
                break
            try:
                subscription = Subscription(self, identifier, state)
                grants[subscription] = await subscription.authorize(streams)
            except HookUnavailable:
                self.close_as_busy()  # before the welcome, so that the client tries the same session again
            except MqttError:
                pass
            if count % RESTORES_PER_STEP == 0:
                await sleep(0)
        return grants

    def _end_hold(self) -> None:
        if self.read_state:  # a `history` command may be waiting behind the current one
            self.hub.timers.start(0, self._end_hold)
            return
        for subscription in tuple(self.subscriptions.values()):
            if subscription.is_held:
                subscription.release()

    # ---- the session

    def snapshot(self) -> Session:
        accepted = [each for each in self.subscriptions.values() if each.accepted]
        return Session(
            identity=self.connection.identity,
            user_name=self.info.user_name,
            lineage=self.lineage,
            local=self.peer.local,
            needs_on_connect=self.needs_on_connect,
            acl=self.acl,
            state=self.connection.state,
            subscriptions={each.identifier: (list(each.feeds), each.state) for each in accepted},
        )

    def save_session(self) -> None:
        is_large = len(self.subscriptions) > SMALL_SESSION_SUBSCRIPTIONS
        self.hub.sessions.save(self.connection.sid, defer=is_large)

    # ---- commands

    def on_message(self, text: str) -> Awaitable[None] | None:
        try:
            command = split_object(text)
        except JsonError as error:
            self.report("command", f"ignored a message: {error}")
            self._malformed += 1
            if self._malformed >= MAX_MALFORMED_MESSAGES:
                self.close(CloseCode.POLICY_VIOLATION, "too many messages that are not JSON objects")
            return None
        name = string_value(command.get("command"))
        if name is None and string_value(command.get("type")) == "history":
            name = "history"
        if name == "ping":
            self.send(PONG)
        elif name != "pong":
            return self._handle_command(name, command)
        return None

    async def _handle_command(self, name: str | None, command: Command) -> None:
        try:
            identifier = string_value(command.get("identifier"))
            if identifier is None:
                raise CommandError('"identifier" must be a string')
            subscription = self.subscriptions.get(identifier)
            if subscription is not None and subscription.task is not None and name != "unsubscribe":
                if name == "subscribe" and not subscription.accepted:
                    return  # a retry; the answer is on its way
                await asyncio.wait([subscription.task])
            if not self.closed:
                await self._dispatch(name, identifier, command)
        except CommandError as error:
            self.report("command", f"ignored the command {quote(name)}: {error}")

    async def _dispatch(self, name: str | None, identifier: str, command: Command) -> None:
        subscription = self.subscriptions.get(identifier)
        if subscription is None:
            if name != "subscribe":
                raise CommandError(f"{quote(identifier)} is not subscribed")
            try:
                subscription = Subscription(self, identifier, {})
            except MqttError as refusal:
                self.report("subscription", f"rejected {quote(identifier)}: {refusal}")
                self.send(frame(type="reject_subscription", identifier=identifier))
                return
        match name:
            case "subscribe":
                earlier = (task for task, owner in reversed(self._tasks.items()) if owner == identifier)
                await self._start_task(subscription, subscription.subscribe(command, next(earlier, None)))
            case "history":
                await self._start_task(subscription, subscription.history(command))
            case "unsubscribe":
                await subscription.unsubscribe()
            case "message":
                await subscription.perform(command)
            case "whisper":
                await subscription.whisper(command)
            case "presence":
                subscription.describe_presence(command)
            case "join":
                subscription.join(command)
            case "leave":
                subscription.leave()
            case _:
                raise CommandError("unknown command")

    async def _start_task(self, subscription: Subscription, work: Awaitable[None]) -> None:
        task = subscription.task = self._group.spawn(self._run_task(subscription, work))
        self._tasks[task] = subscription.identifier
        task.add_done_callback(self._tasks.pop)
        await sleep(0)  # unless the task has to wait, it ends before the next command
        if len(self._tasks) >= MAX_TASKS:
            await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)

    async def _run_task(self, subscription: Subscription, work: Awaitable[None]) -> None:
        try:
            await work
        except CommandError as error:
            self.report("command", f"ignored a request for {quote(subscription.identifier)}: {error}")
        except Exception:
            self.close(CloseCode.INTERNAL_ERROR, "internal error")
            raise
        finally:
            subscription.task = None

    def report(self, kind: str, text: str) -> None:
        self.hub.report(kind, f"cable client {self.peer.address}", text)

    # ---- output

    def transmit(self, texts: list[str]) -> None:
        """Send a controller's messages and empty the list."""
        for text in texts:
            self.send(text_frame(text.encode()))
        texts.clear()

    def when_drained(self, callback: Callable[[], None]) -> None:
        self._after_drain[callback] = None

    def on_drained(self) -> None:
        callbacks = self._after_drain
        self._after_drain = {}
        for callback in callbacks:
            callback()

    def _ping(self) -> None:
        hub = self.hub
        hub.timers.start(self._ping_seconds, self._ping)
        if hub.settings.pong_timeout and self.extended and self.heard:
            self.heard = False
            hub.timers.start(hub.settings.pong_timeout, self._check_pong)
        now = unix_time(hub.core.store_time)
        self.write_now(text_frame(b'{"type":"ping","message":%d}' % (now * self._ping_unit)))

    def _check_pong(self) -> None:
        if not self.heard:
            self.disconnect("no_pong", True)

    # ---- closing

    def disconnect(self, reason: str, reconnect: bool, reason_code: int | None = None) -> None:
        self.send(frame(type="disconnect", reason=reason, reconnect=reconnect))
        code = CloseCode.GOING_AWAY if reason == "server_restart" else CloseCode.NORMAL
        self.close(code, reason, REASON_CODES[reason] if reason_code is None else reason_code)

    def drop_as_slow(self, cause: str = OUTPUT_FULL) -> None:
        if not self.closed:
            self.report("slow", f"disconnected: {cause}")
            self.disconnect("too_slow", True)

    def close_as_busy(self) -> None:
        """Close without a `disconnect` message, so that the client keeps its sid and restores its session."""
        self.close(CloseCode.TRY_AGAIN_LATER, "the application or a hook is busy or unreachable")

    def expel(self) -> None:
        """Close the connection, so that its client cannot come back without authenticating."""
        self.close()
        self.hub.sessions.revoke_lineage(self.lineage)

    def on_stalled(self) -> None:
        self.drop_as_slow("the client is not reading (limits.send_timeout)")

    def on_kicked(self, error: MqttError) -> None:
        self.disconnect("token_expired" if isinstance(error, LoginExpired) else "remote", True, error.reason)
        self.expel()

    def on_stop(self) -> None:
        self.disconnect("server_restart", True)

    def on_close(self) -> None:
        hub = self.hub
        for callback in (self._time_out, self._end_hold, self._ping, self._check_pong):
            hub.timers.cancel(callback)
        self.connection.closed = True
        hub.calls.discard(self.connection)
        hub.owners.pop(self, None)
        hub.sessions.close(self.connection.sid)
        hub.presence.connection_ended(self.digest)
        hub.core.budget.release(self._request_bytes)
        self._after_drain.clear()
        for subscription in tuple(self.subscriptions.values()):
            subscription.close()

    async def finish(self) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks)
        if not self.owes_disconnect:
            return
        call = _tell_disconnected(self.hub, self.connection)
        if self.hub.controller.is_remote:  # a queued call must not keep the client's place in the quotas
            self._group.spawn(call)
        else:
            await call


async def _tell_disconnected(hub: Hub, connection: Connection) -> None:
    with suppress(MqttError, ControllerError):
        await hub.call(hub.controller, "disconnect", connection)
