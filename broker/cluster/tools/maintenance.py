"""The connection of a command to a cluster, of which it is not a member."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from typing import Any

from broker.cluster import members
from broker.cluster.connection import RETRY_SECONDS, Msg, NatsConnection
from broker.cluster.errors import ClusterError, Fenced
from broker.cluster.lease import Lease
from broker.cluster.records import Records
from broker.cluster.streams import CREATION_ADVICE, NO_STREAM, NatsStreams, Stream
from broker.cluster.tools.progress import Progress
from broker.config.cluster import Cluster
from broker.runtime.timing import monotonic, sleep

POLL_SECONDS = 0.25
TEMPORARILY_UNAVAILABLE = 10008
# JetStream's other error codes. A node would repeat the request, but a command reports them.
REFUSALS = frozenset(range(10000, 11000)) - {TEMPORARILY_UNAVAILABLE}
ADVICE = CREATION_ADVICE | {
    10002: "raise the account's max_file, or lower cluster.log_bytes",
    10005: "start cluster.replicas servers, each with room for cluster.log_bytes",
}


class Maintenance:
    """Uses a `NatsConnection` under a lease that lasts until a request has failed for `join_timeout`."""

    def __init__(self, settings: Cluster, progress: Progress) -> None:
        self.settings = settings
        self.progress = progress
        self.lease = Lease(settings.lease, self._give_up)
        self.nats = NatsConnection(settings, "cluster command", self.lease, self._ignore, self._receive)
        self.streams = NatsStreams(self.nats, settings)
        self.on_message: Callable[[Msg], None] | None = None  # for those sent to `address`
        self._failure = ""

    @property
    def id(self) -> str:
        return self.lease.node_id

    def address(self, process_id: str) -> str:
        """Return the subject on which a command listens."""
        return f"{self.settings.prefix}.cmd.{process_id}"

    async def _ignore(self, message: Msg) -> None:
        """Discard the copies of new records."""

    async def _receive(self, message: Msg) -> None:
        if self.on_message is not None and message.subject == self.address(self.id):
            self.on_message(message)

    def _give_up(self, reason: str) -> None:
        self._failure = reason
        self.lease.end()
        self.nats.disconnect()

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[Maintenance]:
        """Raise ClusterError if NATS cannot be used, also while the block runs."""
        self.lease.begin()
        try:
            try:
                async with asyncio.timeout(self.settings.join_timeout):
                    await self.nats.open()
            except TimeoutError:
                raise ClusterError(self.nats.last_problem) from None
            self.lease.spawn(self._watch_requests())
            await self.streams.check_server()
            await self.streams.check_ownership()
            yield self
        except Fenced:
            raise ClusterError(f"{self._failure}; correct this, and run the command again") from None
        finally:
            self._give_up("")
            await self.lease.wait_ended()
            await self.nats.wait_closed()

    async def _watch_requests(self) -> None:
        working_at = monotonic()
        while True:
            await sleep(POLL_SECONDS)
            problem = self.nats.lasting_problem
            if problem is None:
                working_at = monotonic()
            elif monotonic() - working_at > self.settings.join_timeout:
                self._give_up(f"a request to NATS keeps failing: {problem}")

    # ---- streams

    async def manage(self, action: str, stream: Stream, body: dict[str, Any]) -> dict[str, Any]:
        """Create, update or delete a stream. Raise ClusterError if JetStream refuses."""
        data = json.dumps(body).encode() if body else b""
        answer = await self.nats.call(f"$JS.API.STREAM.{action.upper()}.{stream.name}", data, REFUSALS)
        error = answer.get("error")
        if error and not (action == "delete" and error.get("err_code") == NO_STREAM):
            raise refusal(action, stream, error)
        return answer

    async def describe(self, stream: Stream) -> dict[str, Any]:
        """Like `Stream.describe`, but raise ClusterError if the stream does not exist."""
        description = await stream.describe()
        if description is None:
            raise ClusterError(
                f"NATS at {self.nats.url} has no stream {stream.name}; check cluster.prefix and the account"
            )
        return description

    async def wait_for_replicas(self, stream: Stream) -> None:
        """Wait until the stream has `cluster.replicas` complete copies."""
        wanted = self.streams.replicas - 1
        reported_at = monotonic()
        while True:
            self.lease.check(self.id)
            group = (await self.describe(stream)).get("cluster", {})
            followers = group.get("replicas", [])
            behind = [each["name"] for each in followers if not each["current"] or each.get("lag")]
            if len(followers) == wanted and not behind:
                return
            if monotonic() - reported_at > 5:
                reported_at = monotonic()
                self.progress.say(
                    f"waiting for the copy of {stream.name} on {', '.join(behind) or 'a server'}"
                )
            await sleep(RETRY_SECONDS)

    # ---- nodes

    async def read_nodes(self) -> dict[str, tuple[int, dict[str, Any]]]:
        """Return the sequence and the fields of each node's record, by ID."""
        if await self.streams.shared.describe() is None:
            return {}
        records = Records(self.streams.shared).scan(members.KIND)
        return {record.name: (record.sequence, json.loads(record.value)) async for record in records}

    async def require_stopped_nodes(self) -> None:
        """Raise ClusterError if a node is running."""
        if (name := await self.find_running_node()) is not None:
            raise ClusterError(f"node {name} is running; stop all nodes first")

    async def find_running_node(self) -> str | None:
        """Return the name of a running node. One that was killed counts as stopped after its lease."""
        first = await self.read_nodes()
        nodes = first
        started_at = monotonic()
        is_reported = False
        while unstopped := [fields for _, fields in nodes.values() if not fields["stopped"]]:
            seconds = max(map(members.allowed_silence, unstopped))
            waited = monotonic() - started_at
            if waited > seconds:
                break
            if waited > 2 and not is_reported:
                is_reported = True
                self.progress.say(f"waiting up to {seconds:g} s to be sure that all nodes have stopped")
            await sleep(POLL_SECONDS)
            nodes = await self.read_nodes()
            for node_id, node in nodes.items():
                if node != first.get(node_id) and not node[1]["stopped"]:
                    return str(node[1]["name"])
        return None


def refusal(action: str, stream: Stream, error: dict[str, Any]) -> ClusterError:
    advice = ADVICE.get(error.get("err_code", 0))
    problem = f"cannot {action} NATS stream {stream.name}: {error.get('description')}"
    return ClusterError(f"{problem}; {advice}" if advice else problem)
