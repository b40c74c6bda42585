"""Takes commands from clients, saves their result, and applies it to sessions and connections.

One message is handled at a time. A worker thread reads the file if somebody has edited it, runs the commands
on a copy of the model and saves that copy. Only then does the event loop switch to it, remove the
subscriptions that it forbids, answer, and disconnect the clients of changed users.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from functools import cache
from typing import NoReturn

from broker.config import Config
from broker.core.absent_members import RemovedMembers
from broker.core.admission import Consumed
from broker.core.listener_policy import ListenerPolicy
from broker.core.revocation import forget_permissions, recheck_session
from broker.core.service import Problem, Service, SettingsChange
from broker.core.sink import TopicSink
from broker.core.source import SYS, Source
from broker.dynamic_security.batch import Batch
from broker.dynamic_security.draft import Draft
from broker.dynamic_security.file import SecurityFile
from broker.dynamic_security.hook import RoleHook
from broker.dynamic_security.login import ModelVerifier
from broker.dynamic_security.model import SUBSCRIBE, Model
from broker.errors import BrokerError, ConfigError, MqttError, NotAuthorized, ReasonCode, TopicNameInvalid
from broker.mqtt.client import Client
from broker.mqtt.handlers.subscribe import remove_subscription
from broker.mqtt.session_lifecycle import delete_session
from broker.mqtt.state import MqttState
from broker.packet.message import Message
from broker.runtime.diagnostics import quote
from broker.runtime.futures import start_task
from broker.runtime.timing import sleep
from broker.session.session import Session
from broker.session.will import set_will
from broker.transport.base import host_of

log = logging.getLogger("broker.auth")

COMMAND_TOPIC = "$CONTROL/dynamic-security/v1"
RESPONSE_TOPIC = f"{COMMAND_TOPIC}/response"

Addresses = dict[str, list[str]]  # by user name


class CommandGuard(TopicSink):
    """Refuses a command that has not passed `Admission`, so that the program cannot route its password."""

    watches_system_topics = False

    def handles(self, topic_name: str) -> bool:
        return topic_name == COMMAND_TOPIC

    def opens_to_clients(self, topic_name: str) -> bool:
        return False

    def check(self, source: Source, message: Message) -> NoReturn:
        raise NotAuthorized(f"only a client that has logged in can publish to {COMMAND_TOPIC}")


class DynamicSecurityService(Service):
    """The constructor reads the file, and raises ConfigError."""

    def __init__(self, core: MqttState) -> None:
        self._core = core
        self._file = SecurityFile(core.config.dynamic_security.file)
        self._roles = next(hook for hook in core.hooks.all if isinstance(hook, RoleHook))
        self._verifier = core.access.common_verifier = ModelVerifier(core, self._roles)
        self._lock = asyncio.Lock()
        self._failure = ""
        if not os.path.exists(self._file.path):
            advice = "create it with `mosquitto_ctrl dynsec init FILE ADMIN`"
            raise ConfigError(f"{self._file.path} does not exist (dynamic_security.file); {advice}")
        self._prepare(self._file.read())()
        core.admission.take_command = self._take_command
        core.sinks.add(CommandGuard(), first=True)
        core.on_session_attached.append(lambda session, _: self._remove_forbidden(session))

    @property
    def model(self) -> Model:
        return self._roles.model

    async def start(self) -> None:
        self._prepare(await asyncio.to_thread(self._file.read))()
        await self._core.slicer.add(self._withdraw(lambda user_name: True))

    async def stop(self) -> None:
        async with self._lock:  # a change that is being saved
            self._verifier.stop()

    def problems(self) -> Iterator[Problem]:
        yield from map(Problem, self._verifier.problems())
        if self._failure:
            yield Problem(f"the last command for dynamic security failed: {self._failure}", "users")

    def prepare_settings(self, config: Config) -> SettingsChange:
        SecurityFile(self._file.path).read()  # a command may be using the other object
        return SettingsChange(lambda: None, self._reload)

    async def _reload(self) -> None:
        async with self._lock:
            previous = self.model
            await self._switch(await asyncio.to_thread(lambda: self._prepare(self._read())))
            self._failure = ""
            await self._core.slicer.add(self._disconnect_changed(previous))

    def _read(self) -> Model:
        model = self._file.read()
        if model is not self.model:
            text = "dynamic security: %s was edited; the number of users goes from %d to %d"
            log.warning(text, self._file.path, len(self.model.clients), len(model.clients))
        return model

    # ---- commands

    def _take_command(self, source: Source, message: Message) -> Awaitable[Message]:
        """Empty the message first, because hooks and traces see a refused one."""
        payload = message.payload
        message.payload = b""
        if message.topic_name != COMMAND_TOPIC:
            raise TopicNameInvalid(f"the only $CONTROL topic for publishing is {COMMAND_TOPIC}")
        self._core.access.check_publish(source, COMMAND_TOPIC)
        return self._wait_for_answer(source, payload)

    async def _wait_for_answer(self, source: Source, payload: bytes) -> Message:
        """The sender is not read meanwhile. Once its turn has come, its commands run even if it leaves."""
        await self._lock.acquire()
        answered = asyncio.Event()
        try:
            self._core.access.check_publish(source, COMMAND_TOPIC)  # an earlier command may have changed that
        except MqttError:
            self._lock.release()
            raise
        user_name = None if source.info is None else source.info.user_name
        self._handling = start_task(self._handle(user_name, payload, answered))
        await answered.wait()
        raise Consumed()

    async def _handle(self, user_name: str | None, payload: bytes, answered: asyncio.Event) -> None:
        """Release the lock at the end."""
        core = self._core
        previous = self.model
        try:
            batch = await asyncio.to_thread(Batch, payload)
            addresses: Addresses = defaultdict(list)
            if batch.shows_connections:
                await core.slicer.add(self._collect_addresses(addresses))
            response, apply, deleted_users = await asyncio.to_thread(self._run, batch, addresses)
            sender = "an anonymous client" if user_name is None else f"user {quote(user_name)}"
            for change in batch.changes:
                log.info("dynamic security: %s by %s", change, sender)
            await self._switch(apply)
            if deleted_users:
                await core.slicer.add(self._delete_sessions(deleted_users))
            core.publishing.commit(SYS, Message(RESPONSE_TOPIC, response))  # not retained, so it never waits
            answered.set()
            await sleep(0)  # lets the sender's task queue its acknowledgement
            await core.slicer.add(self._disconnect_changed(previous))
        except Exception:
            log.exception("dynamic security: a command failed")
        finally:
            answered.set()
            self._lock.release()

    def _collect_addresses(self, addresses: Addresses) -> Iterator[None]:
        for client in self._core.access.connected_clients():
            if client.user_name is not None:
                addresses[client.user_name].append(host_of(client.peer.address))
            yield

    def _run(self, batch: Batch, addresses: Addresses) -> tuple[bytes, Callable[[], None], set[str]]:
        """Return the response, the result of `_prepare` and the deleted users. Call this in a thread."""
        deleted_users: set[str] = set()
        model = self.model
        try:
            model = self._read()
            draft = Draft(model, addresses)
            response = batch.run(draft)
            if batch.changes:
                self._file.write(draft.model)
                model = draft.model
                deleted_users = draft.deleted_users
            self._failure = ""
        except BrokerError as error:
            self._failure = str(error)
            log.error("dynamic security: nothing was changed: %s", error)
            response = batch.refuse(f"Nothing was changed: {error}")
        return response, self._prepare(model), deleted_users

    # ---- applying a model

    def _prepare(self, model: Model) -> Callable[[], None]:
        """Return a function that puts *model* in force for logins and decisions."""
        if model is self.model:
            return lambda: None
        apply_hashes = self._verifier.passwords.prepare_model(model)

        def apply() -> None:
            self._roles.model = model
            apply_hashes()

        return apply

    async def _switch(self, apply: Callable[[], None]) -> None:
        core = self._core
        previous = self.model
        core.flush_pending()
        apply()
        if self.model is previous:
            return
        forget_permissions(core)
        for service in core.services:
            if isinstance(service, RemovedMembers):
                service.users_changed()
        has_new_defaults = previous.defaults != self.model.defaults
        has_changed = self._compare(previous)
        await core.slicer.add(self._withdraw(lambda user_name: has_new_defaults or has_changed(user_name)))

    def _compare(self, previous: Model) -> Callable[[str | None], bool]:
        """Return a test of whether a user has changed. Unlike a rule for each command, it covers reloads."""
        return cache(lambda user_name: previous.state_of(user_name) != self.model.state_of(user_name))

    def _withdraw(self, is_affected: Callable[[str | None], bool]) -> Iterator[None]:
        """Check the subscriptions, wills and waiting messages of sessions. This is a job for the Slicer."""
        sessions = self._core.sessions
        config = self._core.config
        logins = [(config.tls, config.auth), *((each.tls, each.auth) for each in config.listener_settings)]
        requires_user = all(ListenerPolicy(config, *each).anonymous == "never" for each in logins)
        for session in list(sessions):
            if is_affected(session.user_name) and sessions.get(session.client_id) is session:
                if session.user_name is None and requires_user:
                    # The roles of the user who inherits the session decide.
                    session.ensure_optional().owes_subscription_check = True
                else:
                    self._remove_forbidden(session)
                recheck_session(self._core, session)
            yield

    def _remove_forbidden(self, session: Session) -> None:
        """Receiving is usually allowed by default, so a subscription must not outlast its permission."""
        for topic_filter in tuple(session.subscriptions):
            shown = self._core.subscriptions.permission_filter(topic_filter)
            decision = self.model.decide(SUBSCRIBE, session.user_name, session.client_id, shown)
            if not decision.allows:
                remove_subscription(self._core, session, topic_filter)
                cause = decision.describe(SUBSCRIBE)
                log.info("filter %s of %s removed: %s", quote(topic_filter), quote(session.client_id), cause)

    def _delete_sessions(self, user_names: set[str]) -> Iterator[None]:
        """Keep waiting messages from a later user of the same name. This is a job for the Slicer."""
        sessions = self._core.sessions
        for session in list(sessions):
            if session.user_name in user_names and sessions.get(session.client_id) is session:
                delete_session(self._core, session)
            yield

    def _disconnect_changed(self, previous: Model) -> Iterator[None]:
        """Disconnect the clients of changed users, and discard their wills. This is a job for the Slicer."""
        if previous is self.model:
            return
        has_changed = self._compare(previous)
        # The subscriptions of other front ends are checked only when their clients return.
        has_lost_default = previous.defaults[SUBSCRIBE] and not self.model.defaults[SUBSCRIBE]
        for client in self._core.access.connected_clients():
            if has_changed(client.user_name) or (has_lost_default and not isinstance(client, Client)):
                session = self._core.sessions.get(client.client_id)
                if session is not None and self._core.clients.get(client.client_id) is client:
                    set_will(session, None)
                    self._remove_forbidden(session)  # a SUBSCRIBE may have waited for a hook
                client.end(
                    MqttError(
                        "dynamic security has changed, disabled or deleted its user",
                        ReasonCode.ADMINISTRATIVE_ACTION,
                    )
                )
            yield
