"""Keeps what can be trusted of a session whose record lacks a page.

The missing changes may have completed any earlier delivery. QoS 1 may come twice, so those are sent again.
The others are kept only if a later change shows that they are still pending.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from broker.cluster.sessions.format import (
    FIRST_QUEUED_KEY,
    RULES_KEY,
    Head,
    Items,
    Kind,
    apply_changes,
    decode_delivery,
)


def salvage_items(head: Head, fragments: Sequence[bytes]) -> Items:
    """Return the items of *fragments*, between which changes are missing."""
    items = apply_changes(b"".join(fragments))
    certain = apply_changes(fragments[-1])
    # An outdated Packet Identifier may belong to another message by now.
    items[Kind.PROGRESS] = certain[Kind.PROGRESS]
    items[Kind.HELD] = certain[Kind.HELD]
    if RULES_KEY not in certain[Kind.SOURCE]:  # a later login may have had others
        items[Kind.SOURCE].pop(RULES_KEY, None)
    if not head.will_id:
        items[Kind.WILL].clear()
    first_queued = float(certain[Kind.SOURCE].get(FIRST_QUEUED_KEY, inf))

    def is_safe(key: str, value: bytes) -> bool:
        if key in certain[Kind.DELIVERY] or key in certain[Kind.PROGRESS]:
            return True
        delivery = decode_delivery(value, None, 0.0)
        if not delivery.message.payload and key not in head.payloads:  # one stored apart may have been freed
            return False
        is_unsent = int(key) >= first_queued and not delivery.shared_filter  # another member may have it
        return is_unsent or delivery.qos == 1

    items[Kind.DELIVERY] = {key: value for key, value in items[Kind.DELIVERY].items() if is_safe(key, value)}
    return items
