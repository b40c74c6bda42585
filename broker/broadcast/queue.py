"""BroadcastQueue: the public interface to both back ends."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Self, get_args

from broker.broadcast import envelope
from broker.broadcast.backend import Backend, PublishTimeout, Start
from broker.broadcast.receiver import OnError, Receiver
from broker.config.broadcast import Broadcast
from broker.errors import ConfigError


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The last number that a node has read, its count of unread messages, and whether it is receiving."""

    mark: int
    unread: int
    active: bool


@dataclass(frozen=True, slots=True)
class QueueStatus:
    """The first and last stored numbers, and each node's progress. If empty, `oldest` is `newest + 1`."""

    newest: int
    oldest: int
    nodes: dict[str, NodeStatus]


class BroadcastQueue:
    """A queue whose messages every node receives. Use `broker.broadcast` or `BroadcastQueue.consul()`."""

    def __init__(self, backend: Backend, settings: Broadcast) -> None:
        self._backend = backend
        self._settings = settings
        self._receivers: set[Receiver] = set()
        self.skipped = 0
        """The number of messages that `follow` has passed although their handler failed."""

    @classmethod
    def consul(
        cls,
        url: str | None = None,
        *,
        prefix: str = "bq",
        counter_key: str = "epoch",
        timeout: float = 10.0,
        token: str | None = None,
        ca_file: str | None = None,
    ) -> Self:
        """Return a queue in Consul's key-value store. Open it with `async with`.

        *url*, *token* and *ca_file* override the CONSUL_* variables, which work as for Consul's own command.
        *timeout* is how many seconds any operation but `follow` may go without progress.
        """
        from broker.broadcast.consul.backend import ConsulBackend
        from broker.broadcast.consul.client import ConsulClient
        from broker.broadcast.consul.keys import Keys

        if not timeout > 0:
            raise ConfigError(f"timeout must be greater than 0, got {timeout!r}")
        return cls(
            ConsulBackend(ConsulClient(url, token, ca_file), Keys(prefix, counter_key), timeout), Broadcast()
        )

    async def __aenter__(self) -> Self:
        await self._backend.open()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._backend.close()

    async def publish(self, payload: object, *, message_type: str = envelope.DEFAULT_TYPE) -> int:
        """Store a message and return its number. Anything but bytes is wrapped in a JSON object."""
        [number] = await self.publish_many([payload], message_type=message_type)
        return number

    async def publish_many(
        self, payloads: Iterable[object], *, message_type: str = envelope.DEFAULT_TYPE
    ) -> list[int]:
        """Store messages in order and return their numbers. After an error, the first ones may be stored."""
        if isinstance(payloads, str | bytes | bytearray | Mapping):
            raise TypeError(f"payloads must be a list, got {type(payloads).__name__}; use publish() for one")
        messages = [envelope.encode(payload, message_type) for payload in payloads]
        numbers = []
        try:
            async for number in self._backend.append(messages):
                numbers.append(number)
        except PublishTimeout as error:
            error.numbers = numbers
            raise
        return numbers

    async def follow(
        self,
        node: str,
        handler: Callable[[int, bytes], object],
        *,
        start: Start = "oldest",
        count: int | None = None,
        wait: float = 0.0,
        on_error: OnError = "retry",
        maximum_attempts: int | None = None,
        on_gap: Callable[[int, int], object] | None = None,
        on_reset: Callable[[int, int], object] | None = None,
    ) -> None:
        """Call `handler(number, data)` for each message that *node* has not read, then move its mark.

        Run until cancelled, until the broker stops, or for *count* messages. *start* applies to a node
        without a mark. Raise ReceiverActive if the node's lock is still taken after *wait* seconds.

        If the handler raises, *on_error* retries the message, skips it, or stops by re-raising. A retried
        message becomes a dead letter if the handler raises Reject, or succeeds with a later message. With
        *maximum_attempts*, it is skipped after that many calls instead. `on_gap(first, last)` reports
        unread numbers that are gone, and `on_reset(mark, counter)` a queue that is behind the mark.
        Callbacks may be async.
        """
        if not callable(handler):  # every call would fail
            raise TypeError(f"handler must be callable, got {handler!r}")
        _check_choice("start", start, get_args(Start))
        _check_choice("on_error", on_error, get_args(OnError))
        _check_minimum("count", count or 0, 0)
        _check_minimum("wait", wait, 0)
        if maximum_attempts is not None:
            _check_minimum("maximum_attempts", maximum_attempts, 1)
        receiver = Receiver(
            feed=self._backend.feed(node),
            node=node,
            handler=handler,
            on_error=on_error,
            maximum_attempts=maximum_attempts,
            on_gap=on_gap,
            on_reset=on_reset,
            on_skip=self._count_skip,
            wait=wait,
            remaining=count,
        )
        self._receivers.add(receiver)
        try:
            await receiver.run(start)
        finally:
            self._receivers.discard(receiver)

    def _count_skip(self) -> None:
        self.skipped += 1

    async def status(self) -> QueueStatus:
        """Return the stored range and the progress of each node that has a mark or a receiver."""
        inventory = await self._backend.inventory()
        numbers = inventory.numbers
        nodes = {}
        for node in sorted(inventory.marks.keys() | inventory.active):
            mark = inventory.marks.get(node, 0)
            nodes[node] = NodeStatus(
                mark, len(numbers) - bisect_right(numbers, mark), node in inventory.active
            )
        if not numbers:
            return QueueStatus(inventory.counter, inventory.counter + 1, nodes)
        return QueueStatus(numbers[-1], numbers[0], nodes)

    async def trim(self, keep: int | None = None, maximum_messages: int | None = None) -> int:
        """Delete old messages and return how many. The newest message always stays.

        Delete those that every node has read, except the newest *keep*, and all but the newest
        *maximum_messages*, read or not. A large *keep* raises `broadcast.maximum_messages`. Without either
        maximum, the broker keeps unread messages up to `queues.maximum_bytes`. Consul then keeps all for a
        node that is receiving, and 10,000 for any other.
        """
        if maximum_messages is None and self._settings.maximum_messages:
            maximum_messages = max(self._settings.maximum_messages, keep or 0)
        if keep is None:
            keep = self._settings.keep
        _check_minimum("keep", keep, 0)
        if maximum_messages is not None:
            _check_minimum("maximum_messages", maximum_messages, 1)
        inventory = await self._backend.inventory()
        if not inventory.counter:  # nothing was published, so any numbered keys are another program's
            return 0
        numbers = inventory.numbers
        deletable = len(numbers) - max(keep, 1)
        newest = max([inventory.counter, *numbers[-1:]])
        for node in inventory.marks.keys() | inventory.active:
            mark = inventory.marks.get(node, 0)
            # A mark beyond the newest number predates a reset, so that node will read everything.
            deletable = min(deletable, bisect_right(numbers, mark) if mark <= newest else 0)
        if maximum_messages is None:
            excess = min(await self._backend.count_excess(inventory), len(numbers) - max(keep, 1))
        else:
            excess = len(numbers) - maximum_messages
        count = max(deletable, excess, 0)
        if count:
            await self._backend.delete(numbers[:count])
        return count

    async def forget(self, node: str) -> bool:
        """Delete the mark of *node* and return whether it had one. Raise ReceiverActive if it is in use."""
        return await self._backend.forget(node)


def _check_choice(name: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise ValueError(f"{name} must be one of {', '.join(choices)}, got {value!r}")


def _check_minimum(name: str, value: float, minimum: int) -> None:
    if not value >= minimum:
        raise ValueError(f"{name} must be at least {minimum}, got {value!r}")
