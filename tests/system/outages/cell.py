"""One cell of the table: a site whose hooks can fail, and the oracle that judges it."""

import asyncio
import secrets
import time
from collections import Counter

import aiohttp

from tests.system.outages.hooks import ACCESS_EVENTS, DENIED, PAYLOAD_BYTES, Database
from tests.system.outages.site import PATIENCE_SECONDS, Site

BACKLOG = 24
TOKEN = "a-long-token-for-the-operator"
MEMORY_SLACK_BYTES = BACKLOG * PAYLOAD_BYTES // 2


class Cell(Site):
    """With *nats_url*, the publisher uses a second node."""

    has_jumping_clock = True
    retry_seconds = (0.05, 0.05)

    def __init__(self, folder, row, events=(), nats_url=None):
        super().__init__(folder, row)
        self.database = Database(events)
        self.settings |= {
            "http.listen": "127.0.0.1:0",
            "http.token": TOKEN,
            "capacity.grace_time": 0.2,
            "capacity.sweep_interval": 0.05,
            "limits.outbound_receive_maximum": row.window,
            "queues.in_flight": 2,
            "streams.maximum_age": 86400,
        }
        self.job_seconds = lambda number: 0
        self.acknowledged = set()
        self.done = set()
        self.runs = Counter()
        self.may_be_lost = set()  # by a stated limit
        self.may_be_dead = {}  # with the reason
        self.forbidden = set()
        self.is_outage_unlisted = False
        self._nats_url = nats_url
        self._prefix = secrets.token_hex(4)
        self._skipped_seconds = 0
        self._count = 0
        self._running = Counter()
        self._suspects = set()  # jobs that a kill has interrupted, and which may therefore have caused it

    # ---- setting up

    async def open(self):
        await super().open()
        await self.publish(1)
        await self.wait_for(lambda: not self.missing(), "the first message does not arrive")
        if len(self.database.events) == 1 and self.database.events <= ACCESS_EVENTS:
            is_group = self.database.events == {"may_join_group"}
            topic_filter = "$share/others/$queue/jobs" if is_group else self.row.intruder_filter
            self.spawn(self.make_client(self.front, DENIED, topic_filter, self._note_leak).run())

    async def _close(self):
        self.database.error = None
        await super()._close()

    def build(self, name):
        clocks = {}
        if self._nats_url:
            cluster = {"engine": "nats", "servers": [self._nats_url], "prefix": f"c{self._prefix}"}
            cluster |= {"name": name, "log_bytes": "4MiB"}
            settings = {f"cluster.{key}": value for key, value in cluster.items()}
        else:
            settings = {"store.path": str(self.store), "store.fsync": "never"}
            clocks["clock"] = lambda: time.monotonic() + self._skipped_seconds
            clocks["wall"] = lambda: time.time() + self._skipped_seconds
        return self.make_broker(name, settings, self.database.make_hooks(), **clocks)

    # ---- what a row and a column can do

    async def start(self):
        if self._nats_url and self.other_node is None:
            self.other_node = self.build("other")
            await self.other_node.start()
        await super().start()
        self.bytes_at_start = self.broker._core.budget.used

    async def stop(self, *, kill=False):
        self.bytes_at_stop = self.broker._core.budget.used
        if kill:
            self._suspects.update(self.runs.keys() - self.done, +self._running)
        await super().stop(kill=kill)

    async def restart(self, *, kill=False):
        await super().restart(kill=kill)
        if self.bytes_at_start > self.bytes_at_stop + MEMORY_SLACK_BYTES:
            self.faults.append(f"a restart needs {self.bytes_at_start} bytes, after {self.bytes_at_stop}")

    def next_numbers(self, count):
        return range(self._count + 1, self._count + 1 + count)

    async def publish(self, count):
        for number in self.next_numbers(count):
            self._count = number
            payload = (b"%d" % number).ljust(PAYLOAD_BYTES)
            retain = "store_retained" in self.database.events and self.row.has_own_topics and number % 2 == 0
            if await self.publisher.publish(self.row.topic.format(number), payload, retain):
                self.acknowledged.add(number)
            else:
                self.faults.append(f"message {number} was refused for good")

    async def build_backlog(self):
        self.gate.clear()
        self.row.pause(self)
        await self.publish(BACKLOG)

    async def work(self, *payloads, inside=None):
        numbers = list(map(int, payloads))
        self.runs.update(numbers)
        self._running.update(numbers)
        try:
            await self.gate.wait()
            await asyncio.sleep(self.job_seconds(numbers[0]))
        finally:
            self._running.subtract(numbers)
        if self.is_alive(inside):
            self.record(numbers)

    def record(self, numbers):
        self.done.update(numbers)

    async def _note_leak(self, payload):
        self.faults.append(f"the denied client got message {int(payload)}")

    async def let_pass(self, seconds):
        """Move the broker's clock in steps, so that clients can react. A cluster keeps its own time."""
        for _ in range(0, seconds, 5):
            self._skipped_seconds += 5
            await asyncio.sleep(0.05)

    async def problems(self):
        texts = []
        for broker in filter(None, (self.broker, self.other_node)):
            url = f"{broker.http_address.rstrip('/')}/api/v1/status"
            async with aiohttp.request("GET", url, headers={"Authorization": f"Bearer {TOKEN}"}) as answer:
                texts += [each["text"] for each in (await answer.json())["problems"]]
        return texts

    # ---- the oracle

    def missing(self):
        self.row.poll(self)
        return self.acknowledged - self.done - self.may_be_lost - self.forbidden

    async def judge(self):
        """Without any help, the consumer must finish what was acknowledged, and then a new message."""
        self.gate.set()
        await self._settle("lost or stuck")
        await self.publish(1)
        await self._settle("the consumer has stopped")
        assert not self.done & self.forbidden, f"delivered unchecked: {sorted(self.done & self.forbidden)}"
        assert not self.is_outage_unlisted, "no problem named the hook"

    async def _settle(self, fault):
        for _ in range(PATIENCE_SECONDS * 10):
            dead = await self._dead_reasons()
            unfair = {key: (why, self.runs[key]) for key, why in dead.items() if not self._is_fair(key, why)}
            assert not unfair, f"dead letters with their runs: {unfair}"
            assert not self.faults, self.faults
            missing = (self.missing() | (self.may_be_dead.keys() - self.done)) - dead.keys()
            if not missing:
                return
            self._skipped_seconds += 0.5
            await asyncio.sleep(0.1)
        raise AssertionError(f"{fault}: {sorted(missing)}")

    def _is_fair(self, number, reason):
        maximum = self.settings.get("queues.maximum_deliveries", 5)
        if reason == "maximum_deliveries":
            return self.runs[number] >= maximum or number in self._suspects
        return self.may_be_dead.get(number) == reason

    async def _dead_reasons(self):
        letters = await self.dead_letters()
        return {int(each.message.payload): each.reason for each in letters if each.consumer != DENIED}
