"""The consumers of a site, and so the rows of the table: everything that holds acknowledged messages."""

import asyncio
import gzip
import json
import re
import sqlite3
from contextlib import closing, suppress
from functools import partial
from types import MappingProxyType

import aiohttp
from aiohttp import web

from broker import Broker, BrokerError, MessageLog, RemoteBroker, RemoteQueues
from tests.system.outages.site import port_of

LONG_KEEP_ALIVE = 60000
# A rule gives each job its own topic, so that no cached answer hides a failure.
RULE = {"settings": 'queues.rules = ["data/#=jobs"]', "intruder_filter": "$queue/jobs", "kind": "queue"}
DIRECT = {"topic": "$queue/jobs", "intruder_filter": "$queue/jobs", "kind": "queue"}
BROADCAST = {"topic": "$queue/bq", "settings": 'broadcast.publishers = ["publisher"]', "kind": "queue"}


class Row:
    kind = "other"  # or "session", or "queue" if it has dead letters
    topic = "data/{}"
    intruder_filter = "data/#"
    settings = ""
    version = 5
    window = 1000
    members = 1

    def __init__(self, **attributes):
        vars(self).update(attributes)
        self.has_own_topics = "{" in self.topic

    async def prepare(self, site):
        """Start what must exist before the broker."""

    def make_hooks(self, site):
        return []

    def define(self, site, broker):
        """Add handlers to a broker that is about to start."""

    async def run_program(self, site, broker):
        """Run the part of the consumer that ends with this broker."""

    async def consume(self, site):
        """Run the part of the consumer that outlives each broker."""

    def is_ready(self, site):
        return True

    def link(self, site):
        """Return the link between the broker and the consumer, if that is another process."""
        return site.front

    def origin(self, site):
        """Return the broker on which messages are published."""
        return site.broker

    def pause(self, site):
        """Hold up a consumer that does not wait for the site's gate."""

    def poll(self, site):
        """Call `site.record`, for a consumer that does not call `site.work`."""


class Mqtt(Row):
    is_clean = False
    qos = 1
    clients = ()

    async def consume(self, site):
        options = {"version": self.version, "qos": self.qos, "is_clean": self.is_clean}
        self.clients = [
            site.make_client(link, f"reader{number}", self.topic_filter, site.work, **options)
            for number, link in enumerate((site.front, site.back)[: self.members])
        ]
        await asyncio.gather(*(each.run() for each in self.clients))

    def is_ready(self, site):
        return self.clients and all(each.is_subscribed for each in self.clients)


class Workers(Row):
    async def work(self, site, queues, inside=None):
        async def run(name):
            async with queues.subscribe(name, "jobs", group="g" if self.members > 1 else "") as jobs:
                async for job in jobs:
                    try:
                        await site.work(job.message.payload, inside=inside)
                    except Exception:  # as the guide to queues advises
                        await (job.retry(delay=60) if job.redelivered < 5 else job.reject(requeue=False))
                    else:
                        await job.ack()

        workers = [asyncio.create_task(run(f"reader{number}")) for number in range(self.members)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()
            await asyncio.gather(*workers, return_exceptions=True)


class EmbeddedWorkers(Workers):
    async def run_program(self, site, broker):
        with suppress(BrokerError):  # at a stop; the oracle notices an earlier end
            await self.work(site, broker.queues, inside=broker)


class RemoteWorkers(Workers):
    async def consume(self, site):
        options = {"keep_alive": LONG_KEEP_ALIVE} if site.has_jumping_clock else {}
        async with RemoteQueues(site.front.url, user_name="reader", **options) as queues:
            await self.work(site, queues)


class Handler(Row):
    kind = "queue"
    options = MappingProxyType({"concurrency": 1})

    def define(self, site, broker):
        @broker.on("data/+", **self.options)
        async def save(number: int):
            await site.work(number, inside=broker)


class BatchHandler(Handler):
    options = MappingProxyType({"concurrency": 1, "batch": 3})

    def define(self, site, broker):
        @broker.on("data/+", **self.options)
        async def save(numbers: list[int]):
            await site.work(*numbers, inside=broker)


class RemoteHandler(Row):
    kind = "queue"
    options = Handler.options
    has_started = False

    async def consume(self, site):
        worker = RemoteBroker(site.front.url, user_name="reader", grace_time=0.1)
        if site.has_jumping_clock:
            worker._make_queues = partial(worker._make_queues, keep_alive=LONG_KEEP_ALIVE)

        @worker.on("data/+", **self.options)
        async def save(number: int):
            await site.work(number)

        try:
            await worker.start()
            self.has_started = True
            await asyncio.Future()
        finally:
            await worker.stop()

    def is_ready(self, site):
        return self.has_started


class Forward(Row):
    """Its database is locked while the gate is shut."""

    kind = "queue"
    settings = '[[forwards]]\nname = "history"\ntopic = "data/+"\nto = "sqlite:///rows.db"\ntable = "history"'
    last_row = 0

    def pause(self, site):
        async def unlock(database):
            with closing(database):
                await site.gate.wait()

        database = sqlite3.connect(site.folder / "rows.db", timeout=60)
        database.execute("BEGIN IMMEDIATE")
        site.spawn(unlock(database))

    def poll(self, site):
        if (file := site.folder / "rows.db").exists():
            with suppress(sqlite3.OperationalError), closing(sqlite3.connect(file, timeout=0)) as database:
                query = "SELECT rowid, payload FROM history WHERE rowid > ? ORDER BY rowid"
                for row, payload in database.execute(query, [self.last_row]):
                    self.last_row = row
                    site.record([int(payload)])


class Webhook(Row):
    """Answers with the `status_code` of the site's error, or closes the connection if it has none."""

    kind = "queue"

    async def prepare(self, site):
        async def receive(request):
            try:
                await site.work((await request.json())["payload"])
            except Exception as error:
                if not hasattr(error, "status_code"):
                    request.transport.abort()
                return web.Response(status=getattr(error, "status_code", 500))
            return web.Response()

        server = web.ServerRunner(web.Server(receive), shutdown_timeout=0.1)
        await server.setup()
        site.cleanup.push_async_callback(server.cleanup)
        await web.TCPSite(server, "127.0.0.1", 0).start()
        self._link = await site.add_link()
        self._link.target = server.addresses[0][1]
        url = f"http://127.0.0.1:{self._link.port}/"
        self.settings = f'[[forwards]]\nname = "alarms"\ntopic = "data/+"\nto = "{url}"'

    def link(self, site):
        return self._link


class Bridge(Row):
    async def prepare(self, site):
        self.remote = Broker(listen="tcp://127.0.0.1:0")
        if self.direction == "out":
            self._collect(site, self.remote, None)
        await self.remote.start()
        site.cleanup.push_async_callback(self.remote.stop)
        link = self._link = await site.add_link(site.gate)
        link.target = port_of(self.remote)
        if self.direction == "in":
            site.publisher.link = await site.add_link()
            site.publisher.link.target = link.target
        self.settings = f'[[bridges]]\nname = "cloud"\naddress = "{link.url}"\n'
        if site.has_jumping_clock:
            self.settings += f"keep_alive = {LONG_KEEP_ALIVE}\nretry_delay = 0.1\nmaximum_retry_delay = 0.2\n"
        self.settings += f'[[bridges.topics]]\nfilter = "data/#"\ndirection = "{self.direction}"'

    def link(self, site):
        return self._link

    def origin(self, site):
        return self.remote if self.direction == "in" else site.broker

    def define(self, site, broker):
        if self.direction == "in":
            self._collect(site, broker, broker)

    def _collect(self, site, broker, inside):
        @broker.on("data/+")
        async def arrive(number: int):
            await site.work(number, inside=inside)

    def is_ready(self, site):
        links = [each for name, each in self.remote.clients.items() if name != "publisher"]
        return any(self.direction == "out" or each.session.subscriptions for each in links)


class BroadcastNode(Row):
    async def run_program(self, site, broker):
        async def apply(_, data):
            await site.work(data, inside=broker)

        with suppress(BrokerError):
            await broker.broadcast.follow("reader", apply)


class Cable(Row):
    """Is away while the gate is shut, and then asks for its history. A rejected channel is final."""

    topic = "data/all"
    settings = "cable.enabled = true"
    position = None
    is_confirmed = False

    async def consume(self, site):
        url = f"ws://127.0.0.1:{site.web.port}/cable?username=reader"
        async with aiohttp.ClientSession() as http:
            while await site.gate.wait():
                with suppress(aiohttp.ClientError, OSError):
                    async with http.ws_connect(url, protocols=["actioncable-v1-ext-json"]) as socket:
                        await self._read(site, socket)
                await asyncio.sleep(0.05)

    async def _read(self, site, socket):
        async for frame in socket:
            if frame.type is not aiohttp.WSMsgType.TEXT or not site.gate.is_set():
                return
            fields = frame.json()
            assert fields.get("type") not in ("reject_subscription", "reject_history"), fields
            assert fields.get("reconnect", True), fields
            self.is_confirmed |= fields.get("type") == "confirm_subscription"
            if fields.get("type") == "welcome":
                identifier = json.dumps({"channel": "$pubsub", "stream_name": self.topic})
                history = {"history": {"streams": {self.topic: self.position}}} if self.position else {}
                await socket.send_json({"command": "subscribe", "identifier": identifier, **history})
            elif "offset" in fields:
                await site.work(fields["message"])
                self.position = {"offset": fields["offset"], "epoch": fields["epoch"]}

    def is_ready(self, site):
        return self.is_confirmed


class Log(Row):
    def make_hooks(self, site):
        return [MessageLog(site.folder / "log", fsync="ack")]

    def poll(self, site):
        for file in site.folder.glob("log/**/kind=messages/**/*"):
            with suppress(OSError, EOFError):  # a folder, or a file that is being replaced
                data = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
                site.record(map(int, re.findall(rb'"t":"data/(\d+)"', data)))


SESSION = {"kind": "session", "window": 2}
ROWS = {
    "session": partial(Mqtt, topic_filter="data/#", **SESSION),
    "session-3.1.1": partial(Mqtt, topic_filter="data/#", version=4, **SESSION),
    "shared": partial(Mqtt, topic_filter="$share/g/data/#", members=2, **SESSION),
    "consumer": partial(Mqtt, topic_filter="$queue/jobs", **RULE),
    "consumer-embedded": partial(EmbeddedWorkers, **RULE),
    "consumer-remote": partial(RemoteWorkers, **DIRECT),
    "group": partial(Mqtt, topic_filter="$share/g/$queue/jobs", members=2, **RULE),
    "group-clean": partial(Mqtt, topic_filter="$share/g/$queue/jobs", members=2, is_clean=True, **DIRECT),
    "group-embedded": partial(EmbeddedWorkers, members=2, **DIRECT),
    "group-remote": partial(RemoteWorkers, members=2, **RULE),
    "stream": partial(Mqtt, topic_filter="$stream/data/all", topic="data/all", window=2),
    "handler": Handler,
    "handler-batch": BatchHandler,
    "handler-remote": RemoteHandler,
    "forward": Forward,
    "webhook": Webhook,
    "bridge-in": partial(Bridge, direction="in"),
    "bridge-out": partial(Bridge, direction="out"),
    "broadcast": partial(BroadcastNode, **BROADCAST),
    "broadcast-mqtt": partial(Mqtt, topic_filter="$queue/bq", **BROADCAST),
    "cable": Cable,
    "log": Log,
}
