"""A state machine of a few devices on the wire, and a model of what any broker must make of their packets.

In each round all devices act at once, and wait for no answer but CONNACK. A device publishes only to its own
topics, so the right result does not depend on timing. Each payload is a number that is used once. After a
round, a watcher's deliveries, the retained values and the devices' subscriptions must equal the model.
At the end a panel's subscription is cut short, and each of its topics must be in order after it resumes.
"""

import asyncio
from collections import defaultdict
from itertools import count

from broker.packet.packets import Disconnect, Puback, Suback, Subscribe, SubscribeRequest, Unsubscribe, Will
from tests.support.waiting import until
from tests.system.hook_variants.clients import Link, new_packet_id

ROUNDS = 3
STEPS_PER_ROUND = 6
# The weights of the actions that every variant has.
ACTIONS = {"publish": 5, "subscribe": 2, "unsubscribe": 1, "disconnect": 2, "vanish": 1, "connect": 1}
PANEL_FILTERS = 24  # more than the broker serves along with a SUBACK
LARGE_BYTES = 300_000  # takes the broker several reads
MESSAGE_RATE = 30  # only `exceed_rate` reaches it
# What the machine must have done while a hook was waiting.
STATES = (*ACTIONS, "read retained", "restart")


class Device:
    """One ClientID, with the model of its session and its will."""

    def __init__(self, machine, name):
        self._machine = machine
        self._random = machine.random
        self.name = name
        self._prefix = f"state/{name}"
        self._node = None
        self._has_disconnected = False
        self.command_topics = [f"command/{name}/{number}" for number in range(2)]
        self.link = None
        self.received = defaultdict(list)
        self.expected = defaultdict(list)
        self.queued = []
        self.filters = set()
        self.has_session = False
        self._is_persistent = False
        self._will = None

    async def act(self):
        actions = self._machine.actions
        for _ in range(STEPS_PER_ROUND):
            await asyncio.sleep(self._random.choice([0, 0, 0.001]))
            action = self._random.choices([*actions], actions.values())[0] if self.link else "connect"
            self._machine.states.meet(action, self._machine.delays.waiting[self.name])
            await getattr(self, action)()

    async def connect(self):
        self.end_connection()  # by a takeover, if there is one
        clean_start = self._random.random() < 0.25
        if clean_start:
            self._end_session()
        self._is_persistent = self._random.random() < 0.75
        node = self._machine.choose_node()
        if self._has_disconnected and node != self._node:
            self._prefix += "x"  # new topics, because its new messages may overtake its unacknowledged ones
        self._node = node
        self._has_disconnected = False
        self._will = next(self._machine.numbers)
        will = Will(f"{self._prefix}/1", b"%d" % self._will, qos=1, retain=True)
        self.link = await self._machine.open(
            self.received,
            self.name,
            node,
            is_persistent=self._is_persistent,
            clean_start=clean_start,
            will=will,
        )
        assert self.link.connack.session_present == self.has_session
        self.has_session = True
        await self.receive_commands()

    async def receive_commands(self):
        for topic_name, number in self.queued:
            self.expected[topic_name].append(number)
        self.queued.clear()
        await become_equal(lambda: self.received, self.expected)

    async def publish(self):
        qos = self._random.randrange(3)
        message = (f"{self._prefix}/{qos}", next(self._machine.numbers), qos)
        is_large = self._random.random() < 0.2 and not self._machine.is_about_to_stop
        self.link.publish(*message, retain=True, size=LARGE_BYTES * is_large)
        self._machine.route(*message)

    async def publish_burst(self):
        for _ in range(12):
            message = (f"{self._prefix}/0", next(self._machine.numbers), 0)
            self.link.publish(*message, retain=True)
            self._machine.route(*message)

    async def meet_other_user(self):
        await self._machine.open({}, self.name, user_name="other", reason=0x87)

    async def exceed_rate(self):
        """Return behind more messages than the limit lets through during the test."""
        for _ in range(MESSAGE_RATE * 100):
            self.link.publish("unused/noise", 0, qos=0)
        await self.connect()

    async def subscribe(self):
        topic_filter = self._random.choice(self.command_topics)
        self.link.subscribe(topic_filter)
        self.filters.add(topic_filter)

    async def unsubscribe(self):
        topic_filter = self._random.choice(self.command_topics)
        self.link.send(Unsubscribe(new_packet_id(), [topic_filter]))
        self.filters.discard(topic_filter)

    async def disconnect(self):
        self.link.send(Disconnect())
        self._has_disconnected = True
        self._will = None
        await self.vanish()

    async def vanish(self):
        self.link.close()
        self.end_connection()

    def end_connection(self):
        if self._will is not None:
            self._machine.route(f"{self._prefix}/1", self._will, qos=1)
        if not self._is_persistent:
            self._end_session()
        self._will = None
        self.link = None

    def _end_session(self):
        self.has_session = False
        self.filters.clear()
        self.queued.clear()


class Machine:
    """Runs on the brokers that *make_brokers* returns: one with a store, or the nodes of a cluster."""

    def __init__(self, make_brokers, random, delays, states, actions):
        self._make_brokers = make_brokers
        self.actions = actions
        self.random = random
        self.delays = delays
        self.states = states
        self.numbers = count(1)
        self._brokers = []
        self._links = []
        self._devices = [Device(self, name) for name in "abc"]
        self._watcher = None
        self._received = defaultdict(list)
        self._expected = defaultdict(list)
        self._retained = {}

    @property
    def is_about_to_stop(self):
        """A stop does not wait for the rest of a large packet."""
        return self._watcher is None

    def route(self, topic_name, number, qos):
        self._retained[topic_name] = number
        if qos or self._watcher:
            self._expected[topic_name].append(number)

    def choose_node(self):
        return self.random.randrange(len(self._brokers))

    async def open(self, inbox, client_id, node=None, **fields):
        broker = self._brokers[self.choose_node() if node is None else node]
        link = await Link.open(broker.addresses[0], inbox, client_id, **fields)
        self._links.append(link)
        return link

    async def run(self):
        try:
            await self._start()
            await self._watcher.expect(Suback, self._watcher.subscribe("state/#"))
            restart_round = self.random.randrange(ROUNDS)
            for number in range(ROUNDS):
                await (self._round_with_restart() if number == restart_round else self._round())
                await become_equal(lambda: self._received, self._expected)
                await self._send_commands()
            await self._cut_subscription_short()
            for device in self._devices:
                await device.connect()
            await become_equal(lambda: self._received, self._expected)
        finally:
            for link in self._links:
                link.abort()
            await self._stop()
        assert self.delays.cancelled == []

    async def _start(self):
        self._brokers = self._make_brokers()
        for broker in self._brokers:
            await broker.start()
        self._watcher = await self.open(self._received, "watcher", is_persistent=True, clean_start=False)

    async def _stop(self):
        await asyncio.gather(*(broker.stop() for broker in self._brokers))

    def _act(self):
        return asyncio.gather(*(device.act() for device in self._devices))

    async def _round(self):
        await self._check_retained(self._act)

    async def _round_with_restart(self):
        self._watcher.send(Disconnect())
        self._watcher = None
        await self._wait_until_gone("watcher")
        await self._act()
        quiet_turns = 0
        while quiet_turns < 5:  # lets the broker read its sockets, and finish its time slices
            await asyncio.sleep(0)
            quiet_turns = 0 if any(each.stats.busy for each in self._brokers) else quiet_turns + 1
        self.states.meet("restart", self.delays.waiting.total())
        await self._stop()
        for device in self._devices:
            device.end_connection()
        await self._start()
        await self._check_retained(lambda: asyncio.sleep(0))

    async def _check_retained(self, meanwhile):
        """A new subscriber must end on each topic's latest value."""
        seen = defaultdict(list)
        reader = await self.open(seen, "")

        async def subscribe():
            await asyncio.sleep(self.random.random() * 0.01)
            self.states.meet("read retained", self.delays.waiting.total())
            reader.subscribe("state/#")

        await asyncio.gather(meanwhile(), subscribe())
        await reader.catch_up()
        await become_equal(lambda: {name: values[-1] for name, values in seen.items()}, self._retained)
        reader.close()

    async def _cut_subscription_short(self):
        """A topic's retained value must precede the messages that were published after the SUBSCRIBE."""
        address = self.random.choice(self._brokers).addresses[0]  # only this node owes the values
        topics = [f"panel/{number}" for number in range(PANEL_FILTERS)]
        retained = {}
        expected = defaultdict(list)
        seen = defaultdict(list)

        async def connect():
            self._links.append(await Link.open(address, seen, "panel", is_persistent=True, clean_start=False))
            return self._links[-1]

        async def publish(topic_name, retain):
            number = next(self.numbers)
            await self._watcher.expect(Puback, self._watcher.publish(topic_name, number, 1, retain))
            return number

        for topic_name in topics[-3:]:
            for retain in (True, self.random.random() < 0.5):
                number = await publish(topic_name, retain)
                if retain:
                    retained[topic_name] = number
        panel = await connect()
        panel.send(Subscribe(new_packet_id(), [SubscribeRequest(each, 1) for each in topics]))
        if self.random.random() < 0.75:
            panel.send(Disconnect())
        panel.close()
        await self._wait_until_gone("panel")
        for topic_name, number in retained.items():
            expected[topic_name].append(number)
            for _ in range(self.random.randrange(3)):
                expected[topic_name].append(await publish(topic_name, retain=False))
        await connect()
        await become_equal(lambda: seen, expected)

    async def _send_commands(self):
        await asyncio.gather(*map(self._send_commands_to, self._devices))

    async def _send_commands_to(self, device):
        await (device.link.catch_up() if device.link else self._wait_until_gone(device.name))
        for topic_name in device.command_topics:
            number = next(self.numbers)
            await self._watcher.expect(Puback, self._watcher.publish(topic_name, number, qos=1))
            if topic_name in device.filters:
                device.queued.append((topic_name, number))
        if device.link:
            await device.receive_commands()

    async def _wait_until_gone(self, client_id):
        await until(lambda: not any(client_id in broker.clients for broker in self._brokers))


async def become_equal(actual, expected):
    def differences():
        found = actual()
        pairs = {name: (found.get(name), expected.get(name)) for name in {*found, *expected}}
        return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}

    await until(lambda: not differences(), lambda: f"(got, expected): {differences()}", timeout=20)
