"""What the default window of 20 does to each kind of client. The rule is in session/window_growth.py.

A change that improves one cell usually harms another, because different clients look alike to the broker.
"""

import math
from collections import deque

import pytest

from broker.config import load
from broker.packet.packets import Pingreq, Pingresp, Puback, Publish
from tests.support.peer import Clock, Peer, memory_broker, run_async, settle

# A cell is the largest window / the longest lag in seconds / the number dropped. A letter marks a weak cell.
# "count" sets `limits.maximum_queued_messages = 1000`, and "named" is a Receive Maximum of 20.
# Under a count, an offline session keeps only that many messages of its backlog.
#
# F  Flooded. MQTT-C polls, so it looks distant, but has room for only 46 acknowledgements. Growth by count
#    must ignore the client's speed, because a stuck client looks like one that acknowledges in batches.
# L  Lags. Only live messages widen a window, and for a very distant client by half in each round trip.
#    A link that slows to over 0.6 s after its window has grown looks like a slow client, so growth stops.
# B  Batches are not recognized, so the operator has to raise the window.
# D  Drops, because a named window never grows.
TABLE = """
client       traffic  default        count            named       named+count
prompt       burst    20/0/0         20/0/0           20/0/0      20/0/0
prompt       surge    20/0/0         20/0/0           20/0/0      20/0/0
prompt       steady   20/0/0         20/0/0           20/0/0      20/0/0
prompt       backlog  20/0/0         20/0/1500        20/0/0      20/0/1500
slow         burst    20/25/0        1485/25/0:F      20/25/0     20/11/1465:D
slow         surge    60/49/0        3810/49/0:F      20/49/0     20/11/3790:D
slow         steady   60/61/0        5010/61/0:F      20/61/0     20/11/4990:D
slow         backlog  20/26/0        20/11/1500       20/26/0     20/11/1500
polling      burst    20/13/0:L      1480/1/0:F       20/13/0     20/6/1460:D
polling      surge    457/1/0:F      375/1/0:F        20/24/0     20/6/3600:D
polling      steady   75/3/0:F       75/3/0:F         20/23/0     20/6/3500:D
polling      backlog  20/13/0:L      20/6/1500        20/13/0     20/6/1500
50ms         burst    60/2/0         980/1/0          20/7/0      20/3/1420:D
50ms         surge    230/1/0        230/1/0          20/11/0     20/3/3220:D
50ms         steady   30/3/0         30/3/0           20/4/0      20/3/520:D
50ms         backlog  20/7/0         20/3/1500        20/7/0      20/3/1500
300ms        burst    20/38/0:L      1500/1/0         20/38/0     20/16/1480:D
300ms        surge    248/6/0        875/1/0          20/74/0     20/16/3860:D
300ms        steady   353/3/0        175/3/0          20/98/0     20/16/5500:D
300ms        backlog  20/38/0:L      20/16/1500       20/38/0     20/16/1500
600ms        burst    20/75/0:L      1500/2/0         20/75/0     20/31/1480:D
600ms        surge    67/45/0:L      1625/1/0         20/149/0    20/31/3920:D
600ms        steady   960/7/0        325/3/0          20/211/0    20/31/6000:D
600ms        backlog  20/76/0:L      20/31/1500       20/76/0     20/31/1500
worse-early  burst    60/4/0         980/1/0          20/36/0     20/8/1420:D
worse-early  surge    230/1/0        230/1/0          20/85/0     20/20/3220:D
worse-early  steady   564/5/0        225/3/0          20/122/0    20/21/5040:D
worse-early  backlog  20/37/0:L      20/7/1500        20/37/0     20/7/1500
worse-late   burst    60/2/0         980/1/0          20/7/0      20/3/1420:D
worse-late   surge    230/1/0        230/1/0          20/15/0     20/3/3220:D
worse-late   steady   210/4/0        225/3/0          20/52/0     20/21/1540:D
worse-late   backlog  20/7/0         20/3/1500        20/7/0      20/3/1500
batches      burst    20/375/0:B     1500/6/0         20/375/0    20/153/1480:D
batches      surge    20/749/0:B     4000/5/0         20/749/0    20/153/3980:D
batches      steady   48/457/0:B     1525/5/0         20/1111/0   20/153/6400:D
batches      backlog  20/386/0:B     61/53/1500       20/386/0    20/153/1560:D
frozen       burst    20/30/0        1500/30/0:F      20/30/0     20/30/1480:D
frozen       surge    20/30/0        4000/30/0:F      20/30/0     20/30/3980:D
frozen       steady   20/30/0        6500/30/0:F      20/30/0     20/30/6480:D
frozen       backlog  20/30/0        100/30/1500:F    20/30/0     20/30/1580:D
group        burst    20/30/0        240/30/0:F       20/30/0     20/30/440:D
group        surge    20/30/0        267/30/0:F       20/30/0     20/30/2580:D
group        steady   20/30/0        55/30/0:F        20/30/0     20/30/2487:D
group        backlog  20/30/0        20/30/500        20/30/0     20/30/500
"""
COLUMNS = ["default", "count", "named", "named+count"]
TICK_MS = 50


def distant(round_trip_ms):
    return lambda now, previous: now + round_trip_ms


def periodic(period_ms):
    return lambda now, previous: (now // period_ms + 1) * period_ms


def worsening(at_ms):
    return lambda now, previous: now + (50 if now < at_ms else 400)


def frozen(now, previous):
    return max(now, 30_000)


# When each client acknowledges a message that is sent *now*, given when it acknowledges the *previous* one.
CLIENTS = {
    "prompt": [distant(0)],
    "slow": [lambda now, previous: max(now, previous) + 10],  # arduino-mqtt gives up at a window of 100
    "polling": [periodic(100)],
    "50ms": [distant(50)],
    "300ms": [distant(300)],
    "600ms": [distant(600)],
    "worse-early": [worsening(2000)],
    "worse-late": [worsening(12_000)],
    "batches": [periodic(3000)],
    "frozen": [frozen],
    "group": [distant(100), frozen],
}
# The messages that wait for the client's return, those in each tick after that, and the number of ticks.
TRAFFIC = {"burst": (0, 500, 5), "surge": (0, 125, 40), "steady": (0, 25, 300), "backlog": (2500, 1, 100)}


class Subscriber:
    def __init__(self, client_id, answers_at):
        self.client_id = client_id
        self.answers_at = answers_at
        self.held = deque()  # the unacknowledged packets, each after the time of its answer
        self.numbers = []
        self.largest_window = 0
        self.longest_lag_ms = 0

    async def connect(self, broker, is_named):
        self.peer = Peer(broker)
        properties = {"session_expiry_interval": 3600} | ({"receive_maximum": 20} if is_named else {})
        await self.peer.connect(self.client_id, clean_start=False, properties=properties)

    async def work(self, now):
        """Read and acknowledge until nothing more is due."""
        while True:
            await self.read(now)
            answers = []
            while self.held and self.held[0][0] <= now:
                _, packet = self.held.popleft()
                number, published_at = map(int, packet.payload.split())
                self.numbers.append(number)
                self.longest_lag_ms = max(self.longest_lag_ms, now - published_at)
                answers.append(Puback(packet.packet_id))
            if not answers:
                return
            self.peer.send(*answers)

    async def read(self, now):
        for _ in range(2):
            self.peer.send(Pingreq())
            while not isinstance(packet := await self.peer.recv(), Pingresp):
                self.held.append((self.answers_at(now, self.held[-1][0] if self.held else 0), packet))
        self.largest_window = max(self.largest_window, len(self.held))


async def publish(peer, first, count, now):
    numbers = range(first, first + count)
    peer.send(*(Publish("t", b"%d %d" % (number, now), 1, packet_id=number + 1) for number in numbers))
    for _ in numbers:
        await peer.expect(Puback)


async def measure(client, traffic, column, fast_lane):
    """Return the cell, after all clients have drained their queues."""
    sets = [
        "limits.default_receive_maximum=20",
        "capacity.sweep_interval=0",
        f"capacity.fast_lane={fast_lane}",
    ]
    sets += (
        ["limits.maximum_queued_messages=1000", "limits.drop_beyond_count=true"] if "count" in column else []
    )
    waiting, each_tick, ticks = TRAFFIC[traffic]
    subscribers = [Subscriber(f"c{index}", each) for index, each in enumerate(CLIENTS[client])]
    clock = Clock(0.0)
    async with memory_broker(load(None, {}, sets), clock=clock) as broker:
        for each in subscribers:
            await each.connect(broker, "named" in column)
            await each.peer.subscribe("$share/g/t" if client == "group" else "t", qos=1)
            each.peer.drop()
            await settle(broker, each.client_id)
        publisher = Peer(broker)
        await publisher.connect()
        await publish(publisher, 0, waiting, now=0)
        for each in subscribers:
            await each.connect(broker, "named" in column)

        async def work(tick, count):
            clock.now = tick * TICK_MS / 1000
            await publish(publisher, waiting + tick * count, count, tick * TICK_MS)
            for each in subscribers:
                await each.work(tick * TICK_MS)

        for tick in range(ticks):
            await work(tick, each_tick)
        while due := [each.held[0][0] for each in subscribers if each.held]:
            await work(math.ceil(min(due) / TICK_MS), 0)

    numbers = [number for each in subscribers for number in each.numbers]
    assert len(numbers) == len(set(numbers))
    assert all(each.numbers == sorted(each.numbers) for each in subscribers)
    window = max(each.largest_window for each in subscribers)
    lag_seconds = math.ceil(max(each.longest_lag_ms for each in subscribers) / 1000)
    return f"{window}/{lag_seconds}/{waiting + ticks * each_tick - len(numbers)}"


def cells():
    rows = {(row[0], row[1]): row[2:] for row in map(str.split, TABLE.strip().splitlines())}
    for client in CLIENTS:
        for traffic in TRAFFIC:
            for column, cell in zip(COLUMNS, rows[client, traffic], strict=True):
                is_short = "named" not in column or client == "50ms"
                marks = () if is_short else pytest.mark.full
                yield pytest.param(
                    client, traffic, column, cell, marks=marks, id=f"{client}-{traffic}-{column}"
                )


@pytest.mark.parametrize("fast_lane", ["true", pytest.param("false", marks=pytest.mark.full)])
@pytest.mark.parametrize(("client", "traffic", "column", "cell"), list(cells()))
@run_async
async def test_window_lag_and_drops(client, traffic, column, cell, fast_lane):
    assert await measure(client, traffic, column, fast_lane) == cell.partition(":")[0]
