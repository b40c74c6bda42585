"""Refuses new data before the NATS account reaches its storage limit.

At the limit NATS refuses every write, including those that renew a lease or delete a session. The log is
given its whole size, and the other streams may fill seven eighths of the rest.
"""

from __future__ import annotations

import json
import logging
from collections import deque
from math import inf

from broker.cluster.errors import NoAnswer
from broker.cluster.streams import Stream
from broker.config.cluster import Cluster
from broker.errors import QuotaExceeded
from broker.timing import sleep

log = logging.getLogger("broker.cluster")

USABLE_SHARE = 7 / 8
ROOM_AGAIN_SHARE = 1 / 16  # with this much room, the store no longer counts as full
POLL_SECONDS = 0.5
UNLIMITED_POLL_SECONDS = 30.0
UNSEEN_POLLS = 6  # accepted data shows in the usage after a checkpoint and the servers' next report
FULL = "the NATS account's storage is nearly full"


class Quota:
    def __init__(self, log_stream: Stream, settings: Cluster) -> None:
        self._log_stream = log_stream
        self._settings = settings
        self.is_limited = False
        self.is_full = False  # for the log and the metrics
        self._refused = False  # since the latest poll
        self._room = inf  # in one copy of the streams, less the data that was accepted recently
        self._accepted = deque([0], maxlen=UNSEEN_POLLS)  # bytes, for each of the latest polls

    def check(self, size: int) -> None:
        """Raise QuotaExceeded unless there is room for *size* bytes of new data."""
        if size > self._room:
            self._refused = True
            raise QuotaExceeded(f"{FULL} (max_file)", reason_string=FULL)

    def count(self, size: int) -> None:
        """Note that new data was accepted."""
        self._room -= size
        self._accepted[-1] += size

    async def start(self) -> None:
        if await self._poll() and not self.is_limited and self._settings.replicas > 1:
            log.warning(
                "the NATS account has no storage limit (max_file), so nodes cannot refuse data in time, "
                "and close their clients if a server's store fills up"
            )
        self._log_stream.nats.lease.spawn(self._poll_forever(), is_vital=True)

    async def _poll_forever(self) -> None:
        while True:
            is_answered = await self._poll()
            await sleep(POLL_SECONDS if self.is_limited or not is_answered else UNLIMITED_POLL_SECONDS)

    async def _poll(self) -> bool:
        """Return False if NATS did not tell the usage."""
        replicas = self._settings.replicas
        try:
            account = json.loads(await self._log_stream.nats.request("$JS.API.INFO", b"", 1))
        except NoAnswer:
            account = {}
        account = account.get("tiers", {}).get(f"R{replicas}", account)
        self._accepted.append(0)
        if "error" in account or "limits" not in account:
            return False
        limit = account["limits"]["max_storage"]
        self.is_limited = limit > 0
        if not self.is_limited:
            self.is_full = False
            self._room = inf
            return True
        capacity = limit / replicas - self._settings.log_bytes
        used = account["storage"] / replicas - (await self._log_stream.bounds()).size
        self._room = USABLE_SHARE * capacity - used - sum(self._accepted)
        was_full = self.is_full
        is_short = self._room < ROOM_AGAIN_SHARE * capacity
        self.is_full = self._refused or self._room < 0 or (was_full and is_short)
        self._refused = False
        if self.is_full and not was_full:
            log.error("%s, so new data is refused; delete sessions or queues, or raise max_file", FULL)
        elif was_full and not self.is_full:
            log.info("the NATS account has room again")
        return True
