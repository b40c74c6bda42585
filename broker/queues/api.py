"""`broker.queues` and `broker.streams`. Their coroutines can be awaited in any thread's event loop."""

from __future__ import annotations

import builtins
import logging
from collections.abc import Iterable
from dataclasses import replace
from datetime import timedelta
from itertools import count

from broker.config.forward import HANDLER_PREFIX
from broker.embedding.arguments import check_text
from broker.errors import Conflict, NotFound, PacketTooLarge, TopicNameInvalid
from broker.packet.packets import Properties
from broker.queues.arguments import build_job, check_client_name, check_group, check_index, queue_log_names
from broker.queues.dead_letters import (
    DeadLetter,
    check_positions,
    delete_dead_letter,
    delete_dead_letters,
    read_dead_letters,
    retry_dead_letters,
)
from broker.queues.descriptions import ClientDescription, QueueDescription, describe_client, describe_log
from broker.queues.feed import PROGRAM
from broker.queues.handlers.names import DEAD_SUFFIX
from broker.queues.local import (
    LocalFeed,
    Position,
    QueueSession,
    StreamSubscription,
    in_broker_loop,
)
from broker.queues.names import (
    DELAYS,
    QUEUE,
    ReadOptions,
    dead_log_name,
    parse_in_flight,
    parse_start,
    queue_log_name,
    stream_target,
)
from broker.queues.policy import QueuePolicy
from broker.queues.service import QueueService
from broker.queues.sink import ProgramAppend
from broker.queues.storage import Log, QueueClient
from broker.runtime.placeholders import warn_of_placeholder
from broker.topic.name import check_topic_name

OFFSETS_PER_QUEUE = 10**12  # keeps the offsets of the dead letters of several queues apart


class LogAdministration:
    """The calls that queues and streams have in common. Changes are stored when a call returns."""

    _is_queues: bool

    def __init__(self, service: QueueService) -> None:
        self._bind(service)

    def _bind(self, service: QueueService) -> None:
        """Use the service that the broker has built for its next start."""
        self._service = service
        self._logs = service.logs

    def _log_name(self, name: str) -> str:
        """Validate *name* and return the name of its log."""
        raise NotImplementedError

    def _check(self, *, writing: bool = False) -> None:
        self._service.check_usable(self._is_queues)
        if writing:
            self._service.core.journal.check_writable()

    async def _refresh(self) -> None:
        await self._logs.refresh()
        if self._is_queues:
            await self._service.waiting_jobs.update()

    def _describe_log(self, log: Log) -> QueueDescription:
        return describe_log(log, self._service.waiting_jobs)

    @in_broker_loop
    async def list(self) -> builtins.list[QueueDescription]:
        """Return a description of each queue or stream, sorted by name."""
        self._check()
        await self._refresh()
        logs = self._logs.under(QUEUE if self._is_queues else "").values()
        return sorted(
            (self._describe_log(log) for log in logs if not log.is_provisional), key=lambda each: each.name
        )

    @in_broker_loop
    async def describe(self, name: str) -> QueueDescription | None:
        """Return the description of a queue or stream, or None if it does not exist."""
        self._check()
        await self._refresh()
        log = self._logs.get(self._log_name(name))
        return None if log is None or log.is_provisional else self._describe_log(log)

    @in_broker_loop
    async def trim(self, name: str, before: int) -> int:
        """Delete the messages below index *before*, acknowledged or not. Return their number."""
        self._check()
        await self._refresh()
        check_index("before", before)
        log = self._logs.get(self._log_name(name))
        if log is None:
            return 0
        oldest = log.oldest
        removed = log.removed.offsets
        # Dead letters wait for an operator, so deleting them is no loss unless a consumer reads them.
        is_discarded = self._is_queues and name.endswith(DEAD_SUFFIX)
        await log.trim(before, is_moved=is_discarded and not self._logs.clients.cursors_on([log.name]))
        deleted = removed.count_outside(oldest, log.oldest)
        self._service.membership.discard_dropped()
        await self._service.sync(log.name)
        return deleted

    @in_broker_loop
    async def delete(self, name: str) -> bool:
        """Delete the messages and all cursors. Return False if *name* is not defined.

        Subscriptions stay. They continue from index 1 of a new epoch once the name is used again.
        """
        self._check()
        await self._refresh()
        log_name = self._log_name(name)
        if self._is_queues:
            return await self._service.waiting_jobs.delete_queue(log_name)
        if log_name not in self._logs:
            return False
        await self._logs.remove(log_name)
        return True


class Queues(LogAdministration):
    """Durable queues. As with `Broker.publish`, no hook is asked for permission to publish or subscribe.

    Deleting a queue also deletes its delayed jobs and waiting retries.
    """

    _is_queues = True

    @property
    def enabled(self) -> bool:
        """False if the settings disable queues. The other methods then raise BrokerError."""
        return self._service.has_queues

    def set_policy(self, name: str, policy: QueuePolicy) -> None:
        """Give a queue special rules. Call this before the broker starts."""
        self._service.policies[self._log_name(name)] = policy

    def _log_name(self, name: str) -> str:
        check_text("a queue name", name)
        return queue_log_name(name)

    # ---- messages

    @in_broker_loop
    async def publish(
        self,
        client: str,
        queues: str | Iterable[str],
        message: bytes | str,
        *,
        properties: Properties | None = None,
        expect: int | None = None,
        delay: float | timedelta | None = None,
    ) -> dict[str, int]:
        """Append *message* to all of *queues* or to none. Return its index in each, once it is stored.

        *client* names the publisher, and *properties* are as in `Broker.publish`. With *expect*, append only
        if that is the newest index of the one queue, or else raise Conflict. Also raise TopicNameInvalid,
        PacketTooLarge, QuotaExceeded or StoreUnavailable.

        With *delay*, the message is stored now and joins the queues later. Its indexes are returned as 0.
        """
        self._check()
        names, built = build_job(client, queues, message, properties, expect, delay)
        core = self._service.core
        maximum = core.config.limits.maximum_packet_size
        if len(built.payload) > maximum:
            raise PacketTooLarge(
                f"the payload has {len(built.payload)} bytes (limits.maximum_packet_size = {maximum})"
            )
        source = ProgramAppend(client, expect)
        await self._service.publish(source, built)
        assert source.result is not None
        if source.result.logs[0].name.startswith(DELAYS):
            return dict.fromkeys(names, 0)
        return dict(zip(names, source.result.offsets, strict=True))

    def subscribe(
        self,
        client: str,
        queues: str | Iterable[str],
        *,
        group: str = "",
        start: Position | None = None,
        seek: Position | None = None,
        epoch: str | None = None,
        in_flight: int | None = None,
        ack_wait: float | None = None,
    ) -> QueueSession:
        """Return the session of the queue client named *client*, for `async with` and `async for`.

        *start* places a new cursor and *seek* moves an existing one: "oldest", "newest", an index or a
        datetime. Members of a *group* share one cursor. *in_flight* and *ack_wait* override the settings of
        the same names.

        Entering the session raises SessionActive if the client has another one, and MqttError if *epoch* is
        given and differs from the queue's.
        """
        check_client_name(client)
        check_group(group)
        if ack_wait is None:
            ack_wait = self._service.core.config.queues.ack_wait
        elif not ack_wait >= 0:
            raise ValueError(f"ack_wait must be 0 or more seconds, got {ack_wait!r}")
        options = ReadOptions(
            parse_start("start", start), parse_start("seek", seek), epoch, parse_in_flight(in_flight)
        )
        return QueueSession(
            LocalFeed(self._service, client, ack_wait), queue_log_names(queues), group, options
        )

    # ---- dead letters

    async def _find_queues(self, name: str, *, only_handlers: bool = False) -> builtins.list[str]:
        """Return the queue of this name, or else those of the handler. Raise NotFound."""
        check_text("a queue name", name)
        await self._logs.refresh()
        if not only_handlers and (QUEUE + name in self._logs or dead_log_name(name) in self._logs):
            return [name]
        handlers = self._service.handler_queues.by_name()
        if name in handlers:
            return handlers[name]
        if HANDLER_PREFIX + name in handlers:
            return handlers[HANDLER_PREFIX + name]
        if any(name in queues for queues in handlers.values()):  # its handler has only just been added
            return [name]
        self._log_name(name)
        known = f"; the handlers are {', '.join(map(repr, handlers)):.500}" if handlers else ""
        kind = "handler" if only_handlers else "queue or handler"
        raise NotFound(f"there is no {kind} {name!r}{known}")

    async def _select_queues(self, queue: str, handler: str) -> builtins.list[str]:
        """Only an unknown *handler* is an error, because a queue does not exist before its first use."""
        if queue and handler:
            raise TypeError("pass either a queue or a handler")
        try:
            return await self._find_queues(handler or queue, only_handlers=bool(handler))
        except NotFound as error:
            if handler:
                raise
            self._service.warnings.log(logging.WARNING, "unknown", queue, "no dead letters: %s", error)
            return []

    async def _find_queue(self, name: str, *, only_handlers: bool = False) -> str:
        """Like `_find_queues`, for a call that needs a single queue. Also raise Conflict."""
        queue, *others = await self._find_queues(name, only_handlers=only_handlers)
        if others:
            raise Conflict(f"handler {name!r} has several queues; name {' or '.join([queue, *others])}")
        return queue

    @in_broker_loop
    async def dead_letters(
        self, queue: str = "", *, handler: str = "", start: int = 1, limit: int = 100
    ) -> builtins.list[DeadLetter]:
        """Return up to *limit* dead letters of a queue, oldest first, beginning at the offset *start*.

        Here and in the next two methods, *handler* names a handler or forward instead. An unknown *handler*
        raises NotFound, whereas a *queue* that does not exist yet has no dead letters. The queues of a
        handler with several filters are listed one after another.
        """
        self._check()
        letters: builtins.list[DeadLetter] = []
        for number, name in enumerate(await self._select_queues(queue, handler)):
            base = number * OFFSETS_PER_QUEUE
            if start < base + OFFSETS_PER_QUEUE:
                found = await read_dead_letters(self._logs, name, max(1, start - base), limit - len(letters))
                letters += [replace(each, offset=base + each.offset) for each in found]
        return letters

    @in_broker_loop
    async def retry_dead_letters(
        self,
        queue: str = "",
        *,
        handler: str = "",
        index: int | None = None,
        consumer: str | None = None,
        position: str | None = None,
    ) -> int:
        """Give dead letters back, each to the consumer for which it failed. Return their number.

        *index* and *consumer* select some of them, and a letter's *position* selects just that one.
        Raise QuotaExceeded if the queue fills up meanwhile, or Conflict if a consumer has been deleted.
        The dead letters that cannot be given back are kept.

        The letters go to the end of their queue, oldest first. Newer messages of their topics may have been
        handled since, so a handler or forward that keeps a topic's latest value can get an older one last.
        """
        self._check(writing=True)
        check_positions(position)
        names = await self._select_queues(queue, handler)
        if names and index is not None:
            names = [await self._find_queue(handler or queue, only_handlers=bool(handler))]
        return sum([await retry_dead_letters(self._logs, name, index, consumer, position) for name in names])

    @in_broker_loop
    async def delete_dead_letters(
        self, queue: str = "", *, handler: str = "", position: str | None = None, before: str | None = None
    ) -> int:
        """Delete the dead letters of a queue. Return their number.

        A letter's *position* selects just that one. With a position as *before*, only the letters before it
        in its queue go. For a handler with several queues, join one position of each with commas.
        """
        self._check(writing=position is not None)
        check_positions(position, before)
        deleted = 0
        for name in await self._select_queues(queue, handler):
            if position is None:
                deleted += await delete_dead_letters(self._logs, name, before)
            else:
                deleted += await delete_dead_letter(self._logs, name, position)
            if dead_log_name(name) in self._logs:
                await self._service.sync(dead_log_name(name))
        self._service.membership.discard_dropped()
        return deleted

    @in_broker_loop
    async def move_backlog(self, queue: str, to: str) -> int:
        """Give the waiting messages and dead letters of a former handler to another, and delete its queue.

        Return the number of waiting messages, without those that the other handler got when they were
        published. Raise NotFound, or Conflict if the former handler still runs or has unrelated topics.
        """
        self._check(writing=True)
        source = await self._find_queue(queue)
        target = await self._find_queue(to)
        return await self._service.handler_queues.move(QUEUE + source, QUEUE + target)

    # ---- clients

    def _describe(self, client: QueueClient) -> ClientDescription:
        return describe_client(client, self._logs)

    @in_broker_loop
    async def register(
        self, name: str, persistent: bool = True, *, user_name: str | None = None
    ) -> ClientDescription:
        """Create a client that belongs to *user_name*, or change `persistent` of an existing one."""
        self._check()
        check_client_name(name)
        if user_name is not None:
            check_text("user_name", user_name)
        owner = user_name or PROGRAM
        return self._describe(await self._service.membership.register(name, bool(persistent), owner))

    @in_broker_loop
    async def unregister(self, name: str) -> bool:
        """Delete a client and its cursors. Return False if it is unknown; raise SessionActive if active."""
        self._check(writing=True)
        return await self._service.membership.unregister(name)

    @in_broker_loop
    async def forget(self, client: str, queue: str) -> bool:
        """Delete one cursor. Return False if there is none; raise SessionActive while it is being read."""
        self._check(writing=True)
        return await self._service.membership.forget(client, self._log_name(queue))

    @in_broker_loop
    async def describe_client(self, name: str) -> ClientDescription | None:
        """Return the description, or None if the client is unknown. A group is called `$share/<group>`."""
        self._check()
        await self._logs.refresh()
        client = self._logs.clients.get(name)
        return None if client is None else self._describe(client)

    @in_broker_loop
    async def list_clients(self, queue: str | None = None) -> builtins.list[ClientDescription]:
        """Return all clients and groups, or those with a cursor in *queue*, sorted by name."""
        self._check()
        await self._logs.refresh()
        log_name = None if queue is None else self._log_name(queue)
        clients = self._logs.clients if log_name is None else self._logs.clients.with_cursor_on(log_name)
        return sorted(map(self._describe, clients), key=lambda client: client.name)


class Streams(LogAdministration):
    """The logs of ordinary topics. Publish to them with `Broker.publish`."""

    _is_queues = False

    def __init__(self, service: QueueService) -> None:
        super().__init__(service)
        self._numbers = count(1)

    def _log_name(self, name: str) -> str:
        check_text("topic_name", name)
        check_topic_name(name)
        if name.startswith(QUEUE):
            raise TopicNameInvalid(f"{name!r:.60} is a queue; manage it with broker.queues")
        return name

    @in_broker_loop
    async def record(self, topic_name: str) -> QueueDescription:
        """Record a topic for as long as it has messages, whether or not it has readers."""
        self._check()
        warn_of_placeholder(topic_name)
        return describe_log(await self._logs.record(stream_target(self._log_name(topic_name)).log_name))

    def subscribe(
        self, topic_name: str, *, start: Position = "newest", epoch: str | None = None
    ) -> StreamSubscription:
        """Replay a topic, or `$queue/<name>`, and then follow it. Use with `async with` and `async for`.

        *start* is "oldest", "newest", an offset or a datetime. With *epoch*, entering raises
        MqttError if the log has another one.
        """
        check_text("topic_name", topic_name)
        check_topic_name(topic_name)
        warn_of_placeholder(topic_name)
        feed = LocalFeed(self._service, f"$local/stream-{next(self._numbers)}", ack_wait=0)
        options = ReadOptions(parse_start("start", start), epoch=epoch)
        return StreamSubscription(feed, [stream_target(topic_name)], options)
