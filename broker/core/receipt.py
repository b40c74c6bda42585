"""The outcome of publishing a message."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from broker.hook.base import Hold
from broker.hook.validation import combine_holds
from broker.packet.message import Message
from broker.packet.packets import NO_PROPERTIES, Properties


class Receipt:
    """Tells a front end how and when to acknowledge a message. Receipts are shared: never modify one."""

    __slots__ = ("batch", "hold", "matched", "message", "properties", "throttle")

    def __init__(
        self,
        matched: bool = True,
        batch: int = 0,
        hold: Hold | None = None,
        properties: Properties = NO_PROPERTIES,
        message: Message | None = None,
        throttle: asyncio.Future[Any] | None = None,
    ) -> None:
        self.matched = matched  # a subscription or a sink took the message
        self.batch = batch  # the journal batch that the acknowledgement waits for, or 0
        self.hold = hold  # futures from hooks, sinks and flow control
        self.properties = properties  # for the acknowledgement, such as a log offset
        self.message = message  # the message to revoke if the batch or the hold fails
        # Flow control delays the acknowledgement until this is done. Unlike a hold, it never fails, and it
        # must not delay deliveries to the publisher. It is shared, so do not cancel it.
        self.throttle = throttle


# The receipts for a message that can be acknowledged at once.
MATCHED: Final = Receipt(matched=True)
UNMATCHED: Final = Receipt(matched=False)


def combine_receipts(first: Receipt, second: Receipt) -> Receipt:
    """Merge the receipts of two steps. User Properties are concatenated."""
    if first is UNMATCHED:
        return second
    properties = first.properties  # a sink may complete them later, so they are copied only if necessary
    if second.properties:
        merged = {**first.properties, **second.properties}
        if "user_property" in first.properties and "user_property" in second.properties:
            merged["user_property"] = [
                *first.properties["user_property"],
                *second.properties["user_property"],
            ]
        properties = merged
    hold = combine_holds(first.hold, second.hold)
    return Receipt(first.matched or second.matched, max(first.batch, second.batch), hold, properties)
