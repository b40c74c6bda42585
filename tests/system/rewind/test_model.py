"""The three promises for a store that has gone back in time, with clients that have carried on meanwhile.

1. Work that the surviving state records as finished is not repeated.
2. Every message that is acknowledged after the restart is delivered.
3. A reader that returns with a position from the lost time is told so.
"""

import random
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import count

import pytest

from tests.cluster.commands import receive
from tests.cluster.harness import KEPT
from tests.conformance import wire
from tests.support.states import States
from tests.system.rewind.sites import CAUSES, open_site

READERS = {  # the Topic Filter and the topic of each
    "group": ("$share/g/$queue/jobs", "$queue/jobs"),
    "consumer": ("$queue/jobs", "$queue/jobs"),
    "stream": ("$stream/news", "news"),
    "subscriber": ("news", "news"),
}
PACKET_IDS = (1, 2, 3)
REQUIRED = (
    "finished work survives",
    "unfinished work survives",
    "the same state twice",
    "a state that was saved after a rewind",
    "a new QoS 2 message meets an old one",
    "another packet meets an old message",
    "an old message outlasts a restart",
    "an exchange continues",
    "a position is lost",
    "a position is valid",
)


@dataclass
class Stored:
    """What the broker knows. A rewind replaces it."""

    unread: dict = field(default_factory=lambda: {name: [] for name in READERS})
    held: dict = field(default_factory=dict)  # topics and payloads, by Packet Identifier
    finished: int = 0
    rewinds: int = 0


class Machine:
    def __init__(self, site, chance):
        self.site = site
        self.chance = chance
        self.states = States()
        self.stored = Stored()
        self.backup = None
        self.last_used = None
        self.rewinds = 0
        # What the clients know. It never goes back.
        self.payloads = (b"%d" % number for number in count())
        self.exchanges = {}  # by Packet Identifier: the message, and the rewinds before it
        self.seen = {}  # payloads by epoch and offset
        self.position = None
        for name, (topic_filter, _) in READERS.items():
            with self.connected(name) as client:
                client.subscribe(topic_filter, qos=1)

    @contextmanager
    def connected(self, name):
        client = self.site.node.connect(name, **KEPT)
        yield client
        client.fence()
        client.disconnect()

    def new_message(self):
        return self.chance.choice(["news", "$queue/jobs"]), next(self.payloads)

    def route(self, topic_name, payload):
        for name, (_, wanted) in READERS.items():
            if wanted == topic_name:
                self.stored.unread[name].append(payload)

    # ---- clients

    def use_packet_id(self):
        packet_id = self.chance.choice(PACKET_IDS)
        step = self.chance.choice([self.begin_exchange, self.begin_exchange, self.send_other_packet])
        with self.connected("publisher") as client:
            (self.finish_exchange if packet_id in self.exchanges else step)(client, packet_id)

    def begin_exchange(self, client, packet_id):
        self.states.meet("a new QoS 2 message meets an old one", packet_id in self.stored.held)
        self.exchanges[packet_id] = (self.new_message(), self.rewinds)
        self.send_qos2(client, packet_id, dup=self.chance.random() < 0.3)  # its first PUBLISH can be lost

    def send_qos2(self, client, packet_id, dup):
        message, _ = self.exchanges[packet_id]
        client.send(wire.publish(*message, qos=2, packet_id=packet_id, dup=dup))
        client.expect("PUBREC", reason_code=(0, 0x10))
        self.stored.held[packet_id] = message

    def finish_exchange(self, client, packet_id):
        message, rewinds = self.exchanges[packet_id]
        held = self.stored.held
        self.states.meet("an exchange continues", rewinds < self.rewinds and held.get(packet_id) == message)
        if self.chance.random() < 0.5:  # the client has missed the PUBREC
            self.send_qos2(client, packet_id, dup=True)
        client.release(packet_id, 0 if packet_id in held else 0x92)
        if packet_id in held:
            self.route(*held.pop(packet_id))
        del self.exchanges[packet_id]

    def send_other_packet(self, client, packet_id):
        self.states.meet("another packet meets an old message", self.stored.held.pop(packet_id, None))
        if self.chance.random() < 0.5:
            client.subscribe("unused", packet_id=packet_id)
        message = self.new_message()
        client.publish(*message, 1, packet_id=packet_id)
        self.route(*message)

    def read(self, name=None):
        """A new message comes last, so a repeated or missing one shows without any waiting."""
        name = name or self.chance.choice(list(READERS))
        last = (READERS[name][1], next(self.payloads))
        with self.connected("other publisher") as client:
            client.publish(*last, 1)
        self.route(*last)
        with self.connected(name) as client:
            for payload in self.stored.unread[name]:
                packet, fields = receive(client, payload=payload)
                client.ack(packet)
                if name != "subscriber":
                    assert self.seen.setdefault((fields["epoch"], fields["offset"]), payload) == payload
                    self.stored.finished += 1
                if name == "stream":
                    self.position = (fields["epoch"], fields["offset"], payload, self.rewinds)
        self.stored.unread[name].clear()

    def return_with_position(self):
        if self.position is None:
            return
        epoch, offset, payload, rewinds = self.position
        is_valid = rewinds == self.rewinds
        self.states.meet("a position is valid" if is_valid else "a position is lost")
        client = self.site.node.connect("visitor")
        pairs = [("epoch", epoch), ("start", f"offset={offset}")]
        client.subscribe("$stream/news", qos=1, user_property=pairs, granted=[1 if is_valid else 0x83])
        if is_valid:
            receive(client, payload=payload)
        client.close()

    def carry_on(self):
        steps = [self.use_packet_id, self.read, self.return_with_position]
        for step in self.chance.choices(steps, [6, 2, 1], k=self.chance.randrange(14)):
            step()

    # ---- the operator

    def save(self):
        self.backup = (self.site.save(), deepcopy(self.stored))

    def restart(self):
        self.states.meet("an old message outlasts a restart", self.stored.held.keys() - self.exchanges.keys())
        self.site.restart()

    def rewind(self):
        saved, stored = self.backup
        self.states.meet("finished work survives", stored.finished)
        self.states.meet("unfinished work survives", any(stored.unread.values()))
        self.states.meet("the same state twice", saved == self.last_used)
        self.states.meet("a state that was saved after a rewind", stored.rewinds)
        self.site.rewind(saved)
        self.last_used = saved
        self.rewinds += 1
        self.stored = deepcopy(stored)
        self.stored.rewinds += 1

    def check_problem_list(self):
        assert len(self.site.notices()) == bool(self.rewinds)

    def run_round(self):
        if self.backup is None or self.chance.random() < 0.5:
            self.save()
        self.carry_on()
        self.rewind()
        if self.chance.random() < 0.4:
            self.restart()
        self.carry_on()
        for name in READERS:
            self.read(name)


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.full) for each in range(1, 4))])
@pytest.mark.parametrize("cause", CAUSES)
def test_promises_hold_after_each_rewind(cause, seed):
    with open_site(cause) as site:
        machine = Machine(site, random.Random(seed))
        machine.carry_on()
        machine.check_problem_list()
        while machine.rewinds < 40 and not all(machine.states[each] for each in REQUIRED):
            machine.run_round()
        machine.check_problem_list()
        machine.states.require(*REQUIRED)
