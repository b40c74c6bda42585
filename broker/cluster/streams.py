"""The four JetStream streams of a cluster. Every operation is repeated until it succeeds or raises Fenced."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import logging
import secrets
from base64 import b64decode
from collections.abc import AsyncIterator, Sequence
from hashlib import blake2b
from math import inf
from typing import Any, NamedTuple

from broker.cluster.connection import LARGE_WRITE_BYTES, RETRY_SECONDS, Msg, NatsConnection, Objection, Stored
from broker.cluster.copies import Copies, is_from_leader
from broker.cluster.errors import ClusterError, Fenced, NoAnswer, NoResponders, WriteConflict
from broker.cluster.server_versions import check_version, find_separate_servers
from broker.config.cluster import Cluster
from broker.config.schema import Default
from broker.runtime.timing import monotonic, sleep

log = logging.getLogger("broker.cluster")

# JetStream's error codes.
NOT_CLUSTERED = 10010
NO_MESSAGE = 10037
STREAM_EXISTS = 10058
NO_STREAM = 10059
WRONG_LAST_SEQUENCE = (10071, 10164)
DUPLICATE_IN_PROGRESS = 10158
APPEND_ERRORS = (*WRONG_LAST_SEQUENCE, DUPLICATE_IN_PROGRESS)
ALREADY_DELETED = (10043, 10057)
JETSTREAM_DISABLED = (10039, 10076)
CREATION_ADVICE = {
    10047: "lower cluster.log_bytes or raise the server's max_file_store",
    10065: "choose another cluster.prefix",
    10074: "set cluster.replicas to 1, or run a NATS cluster",
}

PURGE_FREES_ROOM_FROM = (2, 10, 0)  # older servers count purged records against their limits until a restart
# When an older server purges one subject, consumers with a wildcard jump to that subject's first record.
PURGE_SPARES_CONSUMERS_FROM = (2, 9, 12)
NANOSECONDS = 1_000_000_000
DUPLICATE_WINDOW_SECONDS = 120
IGNORED_SECONDS = 4.0  # after this long, an earlier attempt that is unfinished counts as lost
ELECTION_INTERVAL_SECONDS = 15.0  # between one node's requests for another leader
MAX_SINGLE_READS = 32  # longer ranges are read with a consumer
PULL_RECORDS = 512
PULL_BYTES = 1 << 20  # a larger record is read singly
SETTING_NAMES = {"num_replicas": "cluster.replicas", "max_bytes": "cluster.log_bytes"}
UNFINISHED = "unfinished"  # the second token of the subject that marks a stream during an import or restore


def name_hash(name: str) -> str:
    """Return the subject token that stands for *name*."""
    return blake2b(name.encode(), digest_size=16).hexdigest()


class Bounds(NamedTuple):
    first: int
    last: int
    size: int  # bytes


class Mark(NamedTuple):
    """Names the `pybroker cluster` command that is filling the streams, or was interrupted."""

    command: str
    process_id: str


class Stream:
    """One stream. Any read may lack the newest records, for example if the leader was just elected.

    Only a write, or an answer that reaches a known sequence, proves that nothing is missing.
    """

    def __init__(self, nats: NatsConnection, name: str, subjects: str, config: dict[str, Any]) -> None:
        self.nats = nats
        self.name = name
        self.subjects = subjects
        self.config = {"name": name, "subjects": [subjects], **config}
        self._numbers = itertools.count()
        self._created_at = ""  # as `ensure` has found it
        self._next_election_at = -inf
        self.copies = Copies(name, config["num_replicas"])
        self.is_outdated = False  # `ensure` has found it as release 0.2.0 configures it
        self.must_free_room = False  # deletions must count at once, even if that makes them slower

    def subject(self, suffix: str) -> str:
        return self.subjects.removesuffix(">") + suffix

    async def _call(
        self,
        action: str,
        body: dict[str, Any],
        expected: Sequence[int] = (),
        is_bulk: bool = False,
        objection: Objection | None = None,
    ) -> dict[str, Any]:
        """Fence the node if the stream stays missing, or returns as a new one. Joining again creates it."""
        lease = self.nats.lease
        node_id = lease.node_id
        subject = f"$JS.API.{action}.{self.name}"
        data = json.dumps(body).encode()
        deadline = inf
        while True:
            answer = await self.nats.call(
                subject, data, [*expected, NO_STREAM], is_bulk=is_bulk, objection=objection
            )
            if NO_STREAM in expected or answer.get("error", {}).get("err_code") != NO_STREAM:
                if deadline != inf and await self._is_replaced():
                    lease.fence(f"NATS stream {self.name} has been replaced by a new one")
                    raise Fenced()
                return answer
            problem = f"NATS stream {self.name} is missing"
            self.nats.report(problem)
            deadline = min(deadline, monotonic() + lease.seconds)  # a starting server may not know it yet
            if monotonic() > deadline:
                lease.fence(problem)
            await sleep(3 * RETRY_SECONDS)
            lease.check(node_id)

    async def _is_replaced(self) -> bool:
        """Return True if the stream was created anew. Its sequences cannot show that, as they repeat."""
        description = await self.describe()
        return description is not None and self._created_at not in ("", description["created"])

    async def ensure(self) -> None:
        """Create the stream if it is missing. Raise ClusterError if it is configured differently."""
        answer = await self._call("STREAM.INFO", {}, [NO_STREAM])
        if "error" in answer:
            if self._created_at:
                log.error("NATS has lost stream %s and its contents; creating an empty one", self.name)
            answer = await self._call("STREAM.CREATE", self.config, [STREAM_EXISTS, *CREATION_ADVICE])
        if error := answer.get("error"):
            await sleep(RETRY_SECONDS)  # another node may be creating it
            answer = await self._call("STREAM.INFO", {}, [NO_STREAM])
            if "error" in answer:
                advice = CREATION_ADVICE.get(error["err_code"], "try again")
                raise ClusterError(f"cannot create NATS stream {self.name}: {error['description']}; {advice}")
        self._created_at = answer["created"]
        self.is_outdated = (answer["config"].get("discard"), self.config["discard"]) == ("old", "new")
        for key, wanted in self.config.items():
            found = answer["config"].get(key)
            if found != wanted and not (key == "discard" and self.is_outdated):
                advice = "; use the same settings on all nodes, or another cluster.prefix"
                if key in SETTING_NAMES and wanted != -1:
                    advice = (
                        f" ({SETTING_NAMES[key]}); use the same settings on all nodes, and to change "
                        "them, stop the nodes and run `pybroker cluster resize`"
                    )
                raise ClusterError(
                    f"NATS stream {self.name} is configured differently: its {key} is {found}, but this node "
                    f"needs {wanted}{advice}"
                )

    def recognizes(self, config: dict[str, Any]) -> bool:
        """Return True if *config* has the subjects that every release gives this stream."""
        has_subjects = self.subjects in config.get("subjects", ())
        return has_subjects and config.get("republish") == self.config["republish"]

    async def upgrade(self) -> None:
        """Bring an outdated stream up to date, and keep the settings that the operator may have added."""
        config = (await self._call("STREAM.INFO", {}))["config"]
        await self._call("STREAM.UPDATE", config | self.config)
        self.is_outdated = False

    async def describe(self) -> dict[str, Any] | None:
        """Return JetStream's description of the stream, or None if it does not exist."""
        answer = await self._call("STREAM.INFO", {}, [NO_STREAM])
        return None if "error" in answer else answer

    # ---- writing

    def new_append_id(self) -> str:
        return f"{self.nats.lease.node_id}-{next(self._numbers)}"

    async def append(self, subject: str, data: bytes, expect: int | None = None, append_id: str = "") -> int:
        """Store a record once and return its sequence.

        Raise WriteConflict unless the subject's last sequence is *expect*. The data of such a write must be
        unique, because it shows whether an attempt without an answer has succeeded. If that attempt's record
        has already been replaced or deleted, nothing shows it, and the write counts as a conflict.
        """
        node_id = self.nats.lease.node_id
        headers = {}
        if expect is not None:
            headers["Nats-Expected-Last-Subject-Sequence"] = str(expect)
        if append_id or expect is None:
            headers["Nats-Msg-Id"] = append_id or self.new_append_id()
        is_bulk = len(data) > LARGE_WRITE_BYTES
        while True:
            answer = await self.write(subject, data, APPEND_ERRORS, headers)
            if "error" not in answer:
                return int(answer["seq"])
            if expect is not None and answer["error"]["err_code"] in WRONG_LAST_SEQUENCE:
                sequence = await self._find_outcome(subject, data, expect, is_bulk)
                if sequence is not None:
                    return sequence
            # A write to this subject is being replicated. It may be an earlier attempt, and it may fail.
            await sleep(RETRY_SECONDS / 5)
            self.nats.lease.check(node_id)

    async def write(
        self, subject: str, data: bytes, expected: Sequence[int], headers: dict[str, str]
    ) -> dict[str, Any]:
        """Repeat a write until it is stored or fails with an *expected* code, and return the answer.

        An older server answers with the sequence 0 while it replicates an attempt with the same ID. If that
        attempt is refused, or lost in an election, the leader keeps answering so for the whole duplicate
        window. The other servers never knew the ID, so a new leader accepts the write.
        """
        node_id = self.nats.lease.node_id
        answer = await self.nats.call(subject, data, expected, headers)
        if "error" in answer or answer.get("seq"):
            return answer
        ignored_at = monotonic()
        with self.nats.watch_retries() as note_failure:
            while not ("error" in answer or answer.get("seq")):
                note_failure("NATS has not finished an earlier attempt")
                if monotonic() > max(ignored_at + IGNORED_SECONDS, self._next_election_at):
                    await self._replace_leader()
                await sleep(RETRY_SECONDS / 5)
                self.nats.lease.check(node_id)
                answer = await self.nats.call(subject, data, expected, headers)
        return answer | {"was_repeated": True}

    async def _replace_leader(self) -> None:
        self._next_election_at = monotonic() + ELECTION_INTERVAL_SECONDS
        self.nats.report(f"the leader of NATS stream {self.name} ignores a write; asking for another leader")
        with contextlib.suppress(NoAnswer):
            await self.nats.request(f"$JS.API.STREAM.LEADER.STEPDOWN.{self.name}", b"", 1)

    async def _find_outcome(self, subject: str, data: bytes, expect: int, is_bulk: bool) -> int | None:
        """Return the sequence of a refused write if another attempt has stored it, or None if one still may.

        Raise WriteConflict if another record follows the expected one, or if that is gone.
        """
        winner = await self.next(subject, expect + 1, is_bulk)
        if winner is not None:
            if winner.data != data:
                raise WriteConflict(f"{subject} has changed since sequence {expect}")
            return winner.sequence
        # A newer record is no conflict here: it has come since the first read, and may be this write.
        if _sequence_of(await self.last(subject, is_bulk, known=expect)) < expect:
            raise WriteConflict(f"{subject} has lost its record with sequence {expect}")
        return None

    async def purge(self, subject: str, before: int | None = None, must_free_room: bool = False) -> None:
        """Delete the subject's records, or only those with a sequence below *before*."""
        if (must_free_room or self.must_free_room) and self.nats.server_version < PURGE_FREES_ROOM_FROM:
            end = (await self.bounds()).last if before is None else before - 1
            async for stored in self.read(subject, 1, end):
                request = {"seq": stored.sequence, "no_erase": True}
                await self._call("STREAM.MSG.DELETE", request, ALREADY_DELETED)
        elif before is None or before > 1:  # to the server, 0 and 1 mean everything
            await self._call("STREAM.PURGE", {"filter": subject, "seq": before or 0})

    async def trim(self, before: int) -> None:
        """Delete all records with a sequence below *before*. This is much cheaper than `purge`."""
        if before > 1:
            await self._call("STREAM.PURGE", {"seq": before})

    # ---- reading

    def _object_unless_from_leader(self, answer: dict[str, Any]) -> str | None:
        if is_from_leader(answer.get("cluster", {})):
            return None
        return f"stream {self.name} has no leader that is in touch with most servers"

    async def describe_current(self) -> dict[str, Any]:
        """Like `describe`, for a stream that must exist. Wait for an answer from its leader."""
        answer = await self._call("STREAM.INFO", {}, objection=self._object_unless_from_leader)
        self.copies.observe(answer.get("cluster", {}))
        return answer

    async def bounds(self) -> Bounds:
        state = (await self.describe_current())["state"]
        return Bounds(state["first_seq"], state["last_seq"], state["bytes"])

    async def wait_for_bounds(self, known: int) -> Bounds:
        """Return the bounds once they reach a *known* sequence. Fence the node if they do not."""
        lease = self.nats.lease
        deadline = inf
        while (bounds := await self.bounds()).last < known:
            deadline = min(deadline, monotonic() + lease.seconds)
            if monotonic() > deadline:
                lease.fence(f"NATS has lost the end of stream {self.name}")
                raise Fenced()
            await sleep(RETRY_SECONDS / 2)
        return bounds

    async def list_subjects(self, pattern: str) -> set[str]:
        """Return the subjects that match *pattern* and have records."""
        subjects: set[str] = set()
        offset = 0
        while True:
            query = {"subjects_filter": pattern, "offset": offset}
            answer = await self._call(
                "STREAM.INFO", query, is_bulk=True, objection=self._object_unless_from_leader
            )
            page = answer["state"].get("subjects") or ()
            subjects.update(page)
            if not page or offset + len(page) >= answer.get("total", 0):
                return subjects
            offset += (len(page) + 1) // 2  # pages overlap, because a purge shifts the later subjects

    async def last(self, subject: str, is_bulk: bool = True, known: int = 0) -> Stored | None:
        """Return the subject's newest record. Clear *is_bulk* if it is small and should not wait.

        The result is older than the *known* sequence of one of its records only if that has been deleted.
        """
        query = {"last_by_subj": subject}
        stored = await self._get(query, is_bulk)
        if _sequence_of(stored) >= known:
            return stored
        await self.wait_for_bounds(known)
        return await self._get(query, is_bulk)

    async def next(self, subject: str, sequence: int, is_bulk: bool = True) -> Stored | None:
        """Return the subject's first record at or after *sequence*."""
        return await self._get({"seq": max(sequence, 1), "next_by_subj": subject}, is_bulk)

    async def _get(self, query: dict[str, Any], is_bulk: bool) -> Stored | None:
        found = (await self._call("STREAM.MSG.GET", query, [NO_MESSAGE], is_bulk)).get("message")
        if found is None:
            return None
        return Stored(found["subject"], found["seq"], b64decode(found.get("data", "")))

    async def read(self, subject: str, start: int = 1, end: int | None = None) -> AsyncIterator[Stored]:
        """Yield the records from *start* to *end* inclusive, or until there are no more."""
        node_id = self.nats.lease.node_id
        is_dense = subject == self.subjects and end is not None  # so the range tells the number of records
        for count in itertools.count(0 if is_dense else 1):
            self.nats.lease.check(node_id)
            if end is not None and start > end:
                return
            stored = await self.next(subject, start)
            if stored is None or (end is not None and stored.sequence > end):
                return
            yield stored
            start = stored.sequence + 1
            if count % MAX_SINGLE_READS == 0 and (end is None or end - start > MAX_SINGLE_READS):
                # A consumer of version 2.9 counts replaced records as remaining, and then waits for new ones.
                last = (await self.bounds()).last if end is None else end
                async for stored in self._consume(subject, start, last):
                    self.nats.lease.check(node_id)
                    yield stored
                    start = stored.sequence + 1

    async def read_known(self, subject: str, start: int, end: int) -> AsyncIterator[Stored]:
        """Like `read`, up to a sequence that is known to have existed. Late records do not pass for holes."""
        async for stored in self.read(subject, start, end):
            yield stored
            start = stored.sequence + 1
        if start <= end:
            await self.wait_for_bounds(end)
            async for stored in self.read(subject, start, end):
                yield stored

    async def _consume(self, subject: str, start: int, end: int) -> AsyncIterator[Stored]:
        """Yield records from a temporary consumer. Stop early if anything goes wrong."""
        config = {
            "deliver_policy": "by_start_sequence",
            "opt_start_seq": start,
            "filter_subject": subject,
            "ack_policy": "none",
            "mem_storage": True,
            "num_replicas": 1,
            "inactive_threshold": 5 * NANOSECONDS,  # the server then deletes the consumer
        }
        body = json.dumps({"stream_name": self.name, "config": config}).encode()
        try:
            answer = json.loads(await self.nats.request(f"$JS.API.CONSUMER.CREATE.{self.name}", body, 1))
        except NoAnswer:
            return
        count = 0
        while "error" not in answer:
            replies = await self._pull(answer["name"], count)
            if not replies or await self._has_skipped(subject, start, replies):
                return
            for reply in replies:
                count += 1
                sequence, number, remaining = _delivery_numbers(reply)
                if number != count or sequence > end:
                    return
                yield Stored(reply.subject, sequence, reply.data)
                start = sequence + 1
                if not remaining or sequence == end:
                    return

    async def _has_skipped(self, subject: str, start: int, replies: list[Msg]) -> bool:
        """Return True if a consumer has jumped over a record. Only a read of each gap can show that.

        That slows a backup or a scan of the sessions severalfold if every record follows a gap.
        """
        is_wildcard = "*" in subject or ">" in subject
        if not is_wildcard or self.nats.server_version >= PURGE_SPARES_CONSUMERS_FROM:
            return False
        sequences = [start - 1, *(_delivery_numbers(reply)[0] for reply in replies)]
        gaps = [range(a + 1, b) for a, b in itertools.pairwise(sequences) if b > a + 1]
        records = await asyncio.gather(*(self.next(subject, gap.start) for gap in gaps))
        return any(_sequence_of(stored) in gap for stored, gap in zip(records, gaps, strict=True))

    async def _pull(self, consumer: str, count: int) -> list[Msg]:
        def is_last(reply: Msg) -> bool:
            if not reply.reply:  # a status message
                return True
            _, number, remaining = _delivery_numbers(reply)
            return number >= count + PULL_RECORDS or not remaining

        body = {"batch": PULL_RECORDS, "max_bytes": PULL_BYTES, "no_wait": True}
        subject = f"$JS.API.CONSUMER.MSG.NEXT.{self.name}.{consumer}"
        replies = await self.nats.collect(subject, json.dumps(body).encode(), is_last)
        return [reply for reply in replies if reply.reply]


def _sequence_of(stored: Stored | None) -> int:
    return 0 if stored is None else stored.sequence


def _delivery_numbers(reply: Msg) -> tuple[int, int, int]:
    """Return a record's sequence in the stream and in the consumer, and the number of records after it."""
    metadata = reply.metadata
    return metadata.sequence.stream, metadata.sequence.consumer, metadata.num_pending


class NatsStreams:
    def __init__(self, nats: NatsConnection, settings: Cluster) -> None:
        self._nats = nats
        self._settings = settings
        self.replicas = int(settings.replicas)  # `check_server` settles it
        self.layout_problem: str | None = None  # of a cluster with one copy; `ensure` sets it
        self._may_adopt_replicas = isinstance(settings.replicas, Default)
        self.log = self._define("LOG", "log", max_bytes=settings.log_bytes, discard="new")  # batches
        self.shared = self._define("SHARED", "k.>", max_msgs_per_subject=1)  # copied to every node
        self.state = self._define("STATE", "s.>", max_msgs_per_subject=1, republish=None)  # read on demand
        self.logs = self._define("STREAMS", "l.>")  # queues and streams
        self.all = (self.log, self.shared, self.state, self.logs)

    def _define(self, name: str, subjects: str, **overrides: Any) -> Stream:
        prefix = self._settings.prefix
        config = {
            "storage": "file",
            "retention": "limits",
            "discard": "old",
            "num_replicas": self.replicas,
            "max_age": 0,
            "max_bytes": -1,
            "max_msgs": -1,
            "max_msg_size": -1,
            "max_msgs_per_subject": -1,
            "duplicate_window": DUPLICATE_WINDOW_SECONDS * NANOSECONDS,
            "republish": {"src": f"{prefix}.{subjects}", "dest": f"{prefix}.all.{subjects}"},
        }
        return Stream(self._nats, f"{prefix.upper()}_{name}", f"{prefix}.{subjects}", config | overrides)

    async def ensure(self) -> None:
        """Check the server, and create or check the streams. Raise ClusterError."""
        await self.check_server()
        await self.check_ownership()
        await self.check_finished()
        await self._check_layout()
        for stream in self.all:
            await stream.ensure()

    async def _check_layout(self) -> None:
        """Find out whether several servers hold one copy between them. Raise ClusterError for a new split."""
        problem = None
        if self.replicas == 1 and await self.is_clustered():
            problem = (
                "each stream is stored on only one of the NATS servers, so losing any of them can stop the "
                "cluster; stop the nodes, set cluster.replicas = 3, and run `pybroker cluster resize`"
            )
        elif self.replicas == 1 and len(self._settings.servers) > 1:
            problem = await asyncio.to_thread(find_separate_servers, self._settings)
            if problem and await self.log.describe() is None:
                raise ClusterError(problem)
        if problem and problem != self.layout_problem:
            log.warning("%s", problem)
        self.layout_problem = problem

    async def is_clustered(self) -> bool:
        """Return True if JetStream runs on several servers, however many addresses they have.

        Only then do streams have leaders. The request names a stream that does not exist, so it is harmless.
        """
        subject = f"$JS.API.STREAM.LEADER.STEPDOWN.{self._settings.prefix.upper()}_{secrets.token_hex(8)}"
        answer = await self._nats.call(subject, b"", [NOT_CLUSTERED, NO_STREAM])
        return bool(answer.get("error", {}).get("err_code") != NOT_CLUSTERED)

    async def check_ownership(self) -> None:
        """Raise ClusterError if another program's stream has one of the names."""
        for stream in self.all:
            description = await stream.describe()
            if description is not None and not stream.recognizes(description["config"]):
                raise ClusterError(
                    f"NATS stream {stream.name} does not belong to a pybroker cluster: its subjects or its "
                    "republish setting differ; choose another cluster.prefix or NATS account"
                )

    async def find_mark(self) -> Mark | None:
        """Return the mark of an unfinished command. See `tools/filling.py`."""
        for stream in (self.log, self.shared):
            description = await stream.describe()
            for subject in description["config"].get("subjects", ()) if description else ():
                tokens = subject.split(".")
                if tokens[1:2] == [UNFINISHED]:
                    return Mark(*tokens[2:4])
        return None

    async def check_finished(self) -> None:
        """Raise ClusterError if the streams hold only part of an import or a restore."""
        if mark := await self.find_mark():
            raise ClusterError(
                f"the cluster's data is incomplete, because `pybroker cluster {mark.command}` has not "
                "finished; wait for that command, or run it again"
            )

    async def check_server(self) -> None:
        """Settle `replicas`. Raise ClusterError if the server is too old for them, or has no JetStream."""
        check_version(
            self._nats.server_version, self._nats.url, 1 if self._may_adopt_replicas else self.replicas
        )
        if not await self._has_jetstream():
            raise ClusterError(
                f"JetStream is not enabled at {self._nats.url}: start nats-server with -js, "
                "and enable it for the account if you use accounts"
            )
        if self._may_adopt_replicas:
            await self._adopt_replicas()
            check_version(self._nats.server_version, self._nats.url, self.replicas)

    async def _adopt_replicas(self) -> None:
        """Take the number of copies of an existing cluster, and keep it even if NATS loses the streams.

        A new cluster gets one copy only on a single server. It does not settle for one if a NATS cluster
        lacks a third server, which may be just about to start.
        """
        for stream in self.all:
            if description := await stream.describe():
                self.replicas = description["config"]["num_replicas"]
                break
        else:
            self.replicas = int(self._settings.replicas) if await self.is_clustered() else 1
        self._settings.check_lease(self.replicas)
        for stream in self.all:
            stream.config["num_replicas"] = self.replicas
            stream.copies = Copies(stream.name, self.replicas)
        self._may_adopt_replicas = False

    async def _has_jetstream(self) -> bool:
        for _ in range(5):
            try:
                answer = json.loads(await self._nats.request("$JS.API.INFO", b"", 1))
            except NoResponders:
                await sleep(RETRY_SECONDS)
            except NoAnswer:
                return True  # the servers may be electing a leader
            else:
                return answer.get("error", {}).get("err_code") not in JETSTREAM_DISABLED
        return False
