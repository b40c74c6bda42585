"""Finds the retained values that were cleared at the remote broker without the bridge hearing of it.

A value that a connection's fetch has not returned is only a suspect: mosquitto leaves out whatever exceeds
`max_queued_messages`. So the bridge asks for each suspect by its own topic, and lists those that do not come.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from broker.bridge.context import BridgeContext
from broker.bridge.differences import Differences
from broker.bridge.fetches import Fetches
from broker.outgoing.mqtt import OutgoingConnection
from broker.packet.packets import SubscribeRequest
from broker.runtime.timing import sleep

TOPICS_PER_BATCH: Final = 20
POLL_SECONDS: Final = 0.25


class ClearedValues:
    def __init__(self, context: BridgeContext, differences: Differences) -> None:
        self._context = context
        self._differences = differences
        self._may_ask = True  # False if the previous attempt may have ended its connection

    async def find(
        self,
        connection: OutgoingConnection,
        fetches: Fetches,
        subscribe: Callable[[str, int], Awaitable[None]],
    ) -> None:
        """List the cleared values. Call this once for each connection, after it has subscribed."""
        context = self._context
        await self._wait_for_arrivals(fetches)
        suspects = await self._differences.find_unfetched()
        if self._may_ask:
            # Unsubscribing from one of the rules' own filters would end that rule.
            for topic_filter in context.granted_filters.keys() & suspects.values():
                await subscribe(topic_filter, context.granted_filters[topic_filter])
            others = [each for each in suspects.values() if each not in context.granted_filters]
            await self._ask(connection, fetches, others)
            await self._wait_for_arrivals(fetches)
        self._may_ask = True
        if left_out := self._differences.record_missing(suspects):
            context.warn(
                "fetch",
                f"the remote broker left {left_out} retained values out of its answer to a subscription, so "
                "new topics may be missing here; for mosquitto, raise max_queued_messages",
            )

    async def _wait_for_arrivals(self, fetches: Fetches) -> None:
        while self._context.incoming_problem or not fetches.is_over:
            await sleep(POLL_SECONDS)

    async def _ask(self, connection: OutgoingConnection, fetches: Fetches, topic_names: list[str]) -> None:
        """Subscribe and unsubscribe in one write, so that hardly any live message can come twice."""
        for start in range(0, len(topic_names), TOPICS_PER_BATCH):
            requests: list[Awaitable[object]] = []
            for topic_name in topic_names[start : start + TOPICS_PER_BATCH]:
                request = SubscribeRequest(topic_name, 0, retain_as_published=True)
                requests.append(connection.subscribe([request], fetches.begin_single(topic_name)))
                requests.append(connection.unsubscribe([topic_name]))
            self._may_ask = start > 0
            await asyncio.gather(*requests)
            self._may_ask = True
            fetches.prolong()
