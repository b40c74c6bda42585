"""Let one node at a time move the records of a queue.

A shared record names the node that is at work. It counts for as long as that node is live.
"""

from __future__ import annotations

from contextlib import suppress

from broker.cluster.errors import WriteConflict
from broker.cluster.node import Node
from broker.runtime.timing import sleep

KIND = "claim"
POLL_SECONDS = 0.1


def claimed_logs(node: Node) -> list[str]:
    """Return the names of the logs that a live node has claimed."""
    records = node.shared.copy(KIND).values()
    return [record.name for record in records if node.members.is_live(record.value.decode())]


async def take_claim(node: Node, log_name: str) -> None:
    """Wait for the claim. Only one task of a node may ask for it or hold it."""
    while True:
        record = await node.shared.get(KIND, log_name)
        await node.shared.reach(record.sequence)  # so that its holder is known
        holder = record.value.decode()
        if holder != node.id and node.members.is_live(holder):
            await sleep(POLL_SECONDS)
            continue
        with suppress(WriteConflict):
            await node.shared.reach(await node.shared.put(KIND, log_name, node.id.encode(), record.sequence))
            return


async def release_claim(node: Node, log_name: str) -> None:
    """Give up the claim, if this node has it."""
    copy = node.shared.copy(KIND).get(log_name)
    record = await node.shared.get(KIND, log_name, known=copy.sequence if copy else 0)
    if record.value.decode() == node.id:
        with suppress(WriteConflict):  # this node has been declared dead
            await node.shared.delete(KIND, log_name, record.sequence)
