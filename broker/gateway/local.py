"""Subscriptions of the program that embeds the broker."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from types import TracebackType

from broker.packet.message import Message
from broker.store.budget import ByteBudget
from broker.threads import call_in_loop
from broker.topic.shared import MemberReadiness
from broker.topic.subscription import Subscription


class LocalSubscription:
    """An async iterator over the messages that match one filter.

    Leaving an `async for` loop or an `async with` block ends the subscription. At most *maximum*
    messages wait, and their bytes count in *budget*. Further messages are dropped and counted.

    Readers may run in any thread. They only pop messages and register futures; every other change
    happens in the event loop that *broker_loop* returns.
    """

    def __init__(
        self,
        client_id: str,
        maximum: int,
        budget: ByteBudget,
        dropped: Callable[[str, Message | None, str], None],
        unsubscribe: Callable[[LocalSubscription], None],
        broker_loop: Callable[[], asyncio.AbstractEventLoop | None] = lambda: None,
    ) -> None:
        self.client_id = client_id
        self._maximum = maximum
        self._budget = budget
        self._dropped = dropped
        self._unsubscribe = unsubscribe
        self._waiting: deque[Message] = deque()
        self._broker_loop = broker_loop
        self._budgeted_bytes = 0
        self._readers: list[asyncio.Future[None]] = []
        self._closed = False

    def deliver(self, message: Message, subscription: Subscription) -> None:
        """Take *message* for the program; see topic.Subscriber."""
        if len(self._waiting) >= self._maximum:
            self._dropped(self.client_id, message, "queue_full")
        elif not self._budget.try_reserve(message.size):
            self._dropped(self.client_id, message, "memory")
        else:
            if message.qos > subscription.qos:  # [MQTT-3.8.4-8]
                message = message.with_(qos=subscription.qos)
            self._budgeted_bytes += message.size
            self._waiting.append(message)
            self._wake()

    def _take(self) -> Message:
        message = self._waiting.popleft()
        call_in_loop(self._broker_loop(), self._release, message.size)
        return message

    def _release(self, size: int) -> None:
        if not self._closed:
            self._budgeted_bytes -= size
            self._budget.release(size)

    def turn(self, message: Message, subscription: Subscription) -> int:
        """See topic.Subscriber."""
        return MemberReadiness.READY if len(self._waiting) < self._maximum else MemberReadiness.REFUSES

    def close(self) -> None:
        """End the subscription. The iterator still yields the messages that are waiting."""
        call_in_loop(self._broker_loop(), self._close)

    def _close(self) -> None:
        if not self._closed:
            self._release(self._budgeted_bytes)  # waiting messages now belong to the program
            self._closed = True
            self._unsubscribe(self)
            self._wake()

    def _wake(self) -> None:
        for reader in self._readers.copy():
            if not reader.done():
                call_in_loop(reader.get_loop(), _resolve, reader)

    async def __anext__(self) -> Message:
        """Return the next message. Cancelling this call loses nothing and keeps the subscription."""
        while True:
            was_closed = self._closed  # read first: another thread may deliver and then close
            try:
                return self._take()
            except IndexError:
                if was_closed:
                    raise StopAsyncIteration from None
            await self._wait()

    async def _wait(self) -> None:
        reader = asyncio.get_running_loop().create_future()
        self._readers.append(reader)
        try:
            if not self._waiting and not self._closed:  # another thread may have changed either
                await reader
        finally:
            self._readers.remove(reader)

    def __aiter__(self) -> AsyncIterator[Message]:
        return self._messages()

    async def _messages(self) -> AsyncIterator[Message]:
        try:
            while True:
                yield await self.__anext__()
        except StopAsyncIteration:
            return
        finally:
            self.close()

    async def __aenter__(self) -> LocalSubscription:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _resolve(reader: asyncio.Future[None]) -> None:
    if not reader.done():
        reader.set_result(None)
