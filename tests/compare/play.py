"""Play one site against the broker that this process has imported, in simulated time."""

import asyncio
import copy
import logging
import os
import random
import shutil
import subprocess
from contextlib import suppress

from broker import BrokerError, MqttError
from tests.compare.clock import CLOCK, OTHER_THREADS, pause
from tests.compare.consumers import make_error, make_row
from tests.compare.ledger import Ledger
from tests.compare.story import Story
from tests.support.volume import Volume
from tests.system.outages.site import Site

SMALL_VOLUME_BYTES = 32 << 20
LEFT_BYTES = {"nearly-full": 5 << 20, "full": 0}
SMALL_LIMITS = {
    "limits.maximum_queued_messages": 200,
    "queues.maximum_bytes": "1MiB",
    "capacity.maximum_bytes": "8MiB",
}
FLAP_SECONDS = 7
DOWN_SECONDS = 3  # of a restart
VISIT_SECONDS = 2  # for a client to connect, subscribe and get what is retained
PATIENCE_SECONDS = 2400  # after the last message, before anything counts as lost
PROBE_SECONDS = 900
MAX_PROBES = 30
MAX_CALLS = 30_000  # a site ends early once it has flooded its dependency


class Play(Site):
    """Beside the readings, the publisher and an operator exchange a live message at QoS 0 in each step."""

    def __init__(self, folder, choices):
        super().__init__(folder, make_row(choices))
        self.choices = choices
        self.story = Story(choices)
        self.ledger = Ledger(self.story)
        self.volume = Volume(folder / "volume", os.getpid())
        self.store = self.volume.folder / "broker.db"
        self._began = CLOCK.now
        self._is_up = asyncio.Event()
        self._program_messages = asyncio.Queue()

    @property
    def seconds(self):
        return CLOCK.now - self._began

    # ---- what a site needs

    def build(self, name):
        kind = self.choices["settings"]
        settings = {} if kind == "no-store" else {"store.path": str(self.store)}
        return self.make_broker(name, settings | (SMALL_LIMITS if kind == "small-limits" else {}))

    def make_publisher(self):
        version = 4 if self.choices["source"] == "mqtt3" else 5
        return self.make_client(self.back, "publisher", "command", self._note_live, version=version, qos=0)

    def copy_store(self, folder):
        """Copy the files as they are, because a backup would need no recovery."""
        OTHER_THREADS.wait_until_asleep()
        for file in self.store_files():
            shutil.copy(file, folder)

    async def work(self, *payloads, inside=None):
        numbers = list(map(int, payloads))
        await self.call(numbers, inside)
        for number, payload in zip(numbers, payloads, strict=True):
            if isinstance(payload, bytes) and payload != self._make_payload(number):
                self.faults.append(f"message {number} has arrived with another payload")
        self.record(numbers)

    async def call(self, numbers, inside):
        """Ask the consumer's dependency."""
        CLOCK.note_activity()
        guise = self.story.call(numbers, self.seconds) if self.is_alive(inside) else None
        if guise == "hang":
            await pause(self.story.ends - self.seconds)
        elif seconds := float(self.choices["call_seconds"]):
            await pause(seconds)
        CLOCK.note_activity()
        if not self.is_alive(inside):
            raise ConnectionError("this process has ended")
        if guise == "hang":
            await self.call(numbers, inside)
        elif guise:
            raise make_error(guise)

    def record(self, numbers):
        self.ledger.arrivals += [(number, self.seconds) for number in numbers]

    async def _note_live(self, payload):
        self.ledger.live_arrived += 1

    # ---- the story

    async def run(self):
        """Return the site's figures."""
        await self._set_up()
        self.spawn(self._disturb())
        await pause(0.5)  # so that trouble from the start comes first
        for seconds in self.story.steps:
            await pause(seconds - self.seconds)
            await self._take_step(seconds)
            if self._is_flooded():
                break
        await self._wait_for_rest(PATIENCE_SECONDS)
        await self._check_retained()
        before_probes = copy.deepcopy(self.ledger)
        figures = before_probes.count(await self._find_stuck_topics())
        return figures | {"errors": len(self.faults), "notes": self.faults[:3]}

    async def _set_up(self):
        self.volume.folder.mkdir()
        if self.choices["volume"] != "roomy":
            size = f"size={SMALL_VOLUME_BYTES}"
            subprocess.run(["mount", "-t", "tmpfs", "-o", size, "tmpfs", self.volume.folder], check=True)
        await self.open()
        self._is_up.set()
        self.operator = self.make_client(self.publisher.link, "operator", "live", self._note_live, qos=0)
        self.spawn(self.operator.run())
        if self.choices["forgotten_session"] == "yes":
            await self._visit(self.make_client(self.publisher.link, "forgotten", "data/#"))
        self.spawn(self._publish_as_program())
        await pause(VISIT_SECONDS)
        self._began = CLOCK.now

    async def _visit(self, client):
        connection = self.spawn(client.run())
        await pause(VISIT_SECONDS)
        connection.cancel()

    async def _take_step(self, seconds):
        self.row.poll(self)
        self.ledger.live_sent += 2
        await self.operator.send("command", b"on", qos=0)
        await self.publisher.send("live", b"on", qos=0)
        await pause(0.01)
        self.publisher.has_answer.clear()
        self._send(self.story.add_step(seconds))
        is_restart = self.story.is_first_step(seconds, self.story.restart_seconds)
        is_flap = self.story.is_flapping(seconds)
        if is_restart or is_flap:  # the worst moment is just after an acknowledgement
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self.publisher.has_answer.wait()
        if is_restart:
            self._is_up.clear()
            await self.stop(kill=self.choices["restart"].startswith("kill"))
            await pause(DOWN_SECONDS)
            await self.start()
            self._is_up.set()
            await self._check_retained()
        elif is_flap:
            self.publisher.link.cut()

    async def _disturb(self):
        await pause(self.story.begins)
        link = self.row.link(self)
        outage = self.choices["outage"]
        if self.choices["volume"] != "roomy":
            self.volume.fill(LEFT_BYTES[self.choices["volume"]])
        if outage == "silent":
            link.flowing.clear()
        link.is_down = outage == "cut"
        while (left := self.story.ends - self.seconds) > 0:
            if outage in ("cut", "flapping"):
                link.cut()
            await pause(min(left, FLAP_SECONDS) if outage == "flapping" else left)
        link.is_down = False
        link.flowing.set()
        if self.choices["volume"] != "roomy":
            self.volume.free()

    # ---- publishing

    def _send(self, readings):
        CLOCK.note_activity()
        for reading in readings:
            if self.choices["source"].startswith("mqtt"):
                self.spawn(self._publish_as_device(reading))
            else:
                self._program_messages.put_nowait(reading)

    def _make_payload(self, number):
        return (b"%d" % number).ljust(int(self.choices["bytes"]))

    def _describe(self, reading):
        """Return the arguments of both kinds of `publish`."""
        options = {"retain": self.choices["retain"] == "yes"}
        if self.choices["source"] != "publish-without-qos":
            options["qos"] = self.story.choose_qos(reading.number)
        if self.choices["expiry"] == "yes":
            options["properties"] = {"message_expiry_interval": 86400}
        return (self.row.topic.format(reading.topic), self._make_payload(reading.number)), options

    async def _publish_as_device(self, reading):
        arguments, options = self._describe(reading)
        code = await self.publisher.send(*arguments, **options)
        self._note_answer(reading, options, is_accepted=code is None or code < 0x80)

    async def _publish_as_program(self):
        while True:
            reading = await self._program_messages.get()
            arguments, options = self._describe(reading)
            await self._is_up.wait()
            broker = self.row.origin(self)
            try:
                await broker.publish(*arguments, **options)
                is_accepted = True
            except (BrokerError, MqttError):
                is_accepted = False
            if self._is_up.is_set() or (is_accepted and not self.is_killed):
                self._note_answer(reading, options, is_accepted=is_accepted)

    def _note_answer(self, reading, options, *, is_accepted):
        self.publisher.has_answer.set()
        if not is_accepted:
            self.ledger.refused.add(reading.number)
        elif options.get("qos"):
            self.ledger.acknowledged.add(reading.number)

    # ---- the end

    def _is_flooded(self):
        return self.story.calls.total() > MAX_CALLS

    async def _wait_for_rest(self, patience_seconds):
        """Wait until each good message has arrived, was refused or is a dead letter, or nothing moves."""
        deadline = self.seconds + patience_seconds
        seconds = 5
        before = None
        while self.seconds < deadline and not self._is_flooded():
            await pause(seconds)
            seconds = min(2 * seconds, 120)
            self.row.poll(self)
            self.ledger.dead = {int(each.message.payload) for each in await self.dead_letters()}
            if not self.ledger.find_open():
                return
            if before != (before := (len(dict(self.ledger.arrivals)), len(self.ledger.dead))):
                deadline = self.seconds + patience_seconds

    async def _check_retained(self):
        numbers = []

        async def note(payload):
            numbers.append(int(payload))

        if self.choices["retain"] == "yes":
            acknowledged = set(self.ledger.acknowledged)
            viewer = self.make_client(self.publisher.link, "viewer", "data/#", note, is_clean=True)
            await self._visit(viewer)
            self.ledger.check_retained(numbers, acknowledged)

    async def _find_stuck_topics(self):
        """Send one more good message on each topic, and return the topics on which it does not arrive."""
        topics = list(dict.fromkeys(each.topic for each in self.story.readings))[:MAX_PROBES]
        self.ledger.first_open = len(self.story.readings)
        probes = [self.story.add(topic, self.seconds) for topic in topics]
        self._send(probes)
        await self._wait_for_rest(PROBE_SECONDS)
        arrived = dict(self.ledger.arrivals)
        return {each.topic for each in probes if each.number not in arrived}


def play(folder, site, log=None):
    """Return the figures of *site*. The process must end afterwards, because the broker is left running."""
    if log is None:
        logging.disable()
    else:
        logging.basicConfig(
            filename=log, filemode="w", level="INFO", format="%(asctime)s %(name)s: %(message)s"
        )
    random.seed(site["luck"])
    return asyncio.new_event_loop().run_until_complete(Play(folder, site).run())
