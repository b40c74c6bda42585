"""Finds out how much NATS lets the streams of a cluster store.

An account's limit is public, but only the system account may ask for a server's. A server does, however,
refuse to let a stream reserve more than it has. A *probe* asks it to enlarge the log, and also to give the
log the subjects of the other three streams. The server checks the size first and the subjects second, so it
refuses every probe and reserves nothing, and the error tells whether the size would fit.

Among several servers, the leader of their metadata answers for itself.
"""

from __future__ import annotations

import json
from math import inf
from typing import Any

from broker.cluster.errors import NoAnswer
from broker.cluster.streams import PURGE_FREES_ROOM_FROM, NatsStreams

INSUFFICIENT_STORAGE = 10047
SUBJECTS_OVERLAP = 10065
MIN_PROBE_BYTES = 1 << 12
MAX_PROBE_BYTES = 1 << 56
PRECISION = 1.02  # the largest ratio between a size that is refused and the result
OTHER_SERVERS_SHARE = 15 / 16  # default limits depend on the free disk space, so those of equal hosts differ
REQUEST_SECONDS = 2.0

Json = dict[str, Any]


class Capacity:
    """The room in one copy of the streams, apart from the log, which has reserved its whole size."""

    def __init__(self, streams: NatsStreams) -> None:
        self._nats = streams.log.nats
        self._log = streams.log
        self.streams = (streams.shared, streams.state, streams.logs)  # which share the room
        self._all = streams
        self._reservable = inf  # the latest result of the probes
        self.total_bytes = inf
        self.foreign_bytes = 0  # the part that other streams of the account use

    @property
    def _replicas(self) -> int:
        return self._all.replicas

    async def measure(self) -> None:
        """Update the figures. Raise NoAnswer."""
        account = await self._ask("INFO", None)
        account = account.get("tiers", {}).get(f"R{self._replicas}", account)
        listed = await self._list_streams()
        own = {self._log.name, *(stream.name for stream in self.streams)}
        if "limits" not in account or not own <= listed.keys():  # a probe might then be accepted
            raise NoAnswer("NATS has not described all streams")
        reserved = foreign = stored = 0
        for name, info in listed.items():
            config = info["config"]
            size = info["state"]["bytes"] * config["num_replicas"]
            stored += size
            if config["max_bytes"] > 0:
                reserved += config["max_bytes"] * config["num_replicas"]
            elif name not in own:
                foreign += size
        if self._nats.server_version < PURGE_FREES_ROOM_FROM:
            foreign += max(0, account["storage"] - stored)
        self._reservable = await self._find_reservable(listed[self._log.name]["config"])
        total = self._reservable * (OTHER_SERVERS_SHARE if self._replicas > 1 else 1)
        if (limit := account["limits"]["max_storage"]) > 0:
            total = min(total, max(0, limit - reserved) / self._replicas)
        self.total_bytes = total
        self.foreign_bytes = foreign // self._replicas

    async def _ask(self, action: str, body: Json | None) -> Json:
        data = b"" if body is None else json.dumps(body).encode()
        is_bulk = action == "STREAM.LIST"
        reply = await self._nats.request(f"$JS.API.{action}", data, REQUEST_SECONDS, is_bulk=is_bulk)
        return dict(json.loads(reply))

    async def _list_streams(self) -> dict[str, Json]:
        """Return the account's streams with file storage, by name."""
        streams: list[Json] = []
        while True:
            answer = await self._ask("STREAM.LIST", {"offset": len(streams)})
            page = answer.get("streams") or []
            streams += page
            if not page or len(streams) + len(answer.get("missing") or ()) >= answer["total"]:
                break
        return {each["config"]["name"]: each for each in streams if each["config"]["storage"] == "file"}

    async def _find_reservable(self, config: Json) -> float:
        """Return how many more bytes the log could reserve, or infinity if the server does not tell."""
        subjects = [*config["subjects"], *(stream.subjects for stream in self.streams)]

        async def probe(size: float) -> int:
            changes = {"max_bytes": config["max_bytes"] + int(size), "subjects": subjects}
            answer = await self._ask(f"STREAM.UPDATE.{self._log.name}", config | changes)
            return int(answer.get("error", {}).get("err_code", 0))

        async def fits(size: float) -> bool:
            code = await probe(size)
            if code not in (INSUFFICIENT_STORAGE, SUBJECTS_OVERLAP):
                raise NoAnswer(f"NATS answered a probe with error {code}")
            return code == SUBJECTS_OVERLAP

        known = self._reservable
        if known == inf:
            if await probe(MAX_PROBE_BYTES) != INSUFFICIENT_STORAGE:
                return inf
        elif not await fits(known * PRECISION) and (known == MIN_PROBE_BYTES or await fits(known)):
            return known
        low: float = MIN_PROBE_BYTES
        high: float = MAX_PROBE_BYTES
        while high > low * PRECISION:
            middle = (low * high) ** 0.5
            if await fits(middle):
                low = middle
            else:
                high = middle
        return low
