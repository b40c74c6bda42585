"""Compare a forward into SQLite with mosquitto and a paho script: the CPU time, and what a kill loses.

    python -m benchmarks.forwards

100 devices publish 2,000 JSON readings a second at QoS 1, and the CPU time counts until each is a row. The
script inserts every 50 ms. Both set-ups keep running, and the load alternates every quarter second. The
benchmark then kills all processes of each set-up under load, three times, and counts the acknowledged
messages that have no row, or two.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import socket
import sqlite3
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import deque
from pathlib import Path

from benchmarks.handlers import DEVICES, TURN_SECONDS, connect, cpu_seconds, read_line, started
from benchmarks.logins import VERSION, expect
from benchmarks.peers import find_program, free_port
from broker.packet.codec import encode
from broker.packet.packets import Publish

BATCH_SECONDS = 0.05  # as long as a forward collects
QUIET_SECONDS = 5.0  # a set-up that inserts nothing for this long has no more
PUBACK = b"\x40\x02\0\1"
FORWARD = """
store.path = "broker.db"
log.level = "error"

[[forwards]]
name = "history"
topic = "plant/{machine}/state"
"""
TO_SQLITE = """
to = "sqlite:///history.db"
table = "states"
columns = { machine = "{machine}", number = "$.number", celsius = "$.sensor.temperature" }
"""
MOSQUITTO_SETTINGS = """
listener {port} 127.0.0.1
allow_anonymous true
log_dest none
set_tcp_nodelay true
max_queued_messages 0
persistence true
user root
persistence_location {folder}/
"""


def run_script(port: int, folder: str) -> None:
    """The usual second program. paho acknowledges each message as soon as it is in the script's memory."""
    import paho.mqtt.client as paho

    rows: deque[tuple[float, str, int, float]] = deque()
    is_subscribed = threading.Event()

    def collect(client: object, userdata: object, message: paho.MQTTMessage) -> None:
        state = json.loads(message.payload)
        rows.append(
            (time.time(), message.topic.split("/")[1], state["number"], state["sensor"]["temperature"])
        )

    database = sqlite3.connect(Path(folder, "history.db"))
    database.execute("PRAGMA journal_mode = WAL")
    database.execute("CREATE TABLE IF NOT EXISTS states (received_at, machine, number, celsius)")
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, "history", clean_session=False)
    client.on_connect = lambda *_: client.subscribe("plant/+/state", 1)
    client.on_subscribe = lambda *_: is_subscribed.set()
    client.on_message = collect
    client.reconnect_delay_set(1, 1)
    client.connect_async("127.0.0.1", port)
    client.loop_start()
    is_subscribed.wait()
    print("ready", flush=True)
    while True:
        time.sleep(BATCH_SECONDS)
        if batch := [rows.popleft() for _ in range(len(rows))]:
            with database:
                database.executemany("INSERT INTO states VALUES (?, ?, ?, ?)", batch)


class SetUp:
    """A broker, its way into the database, and its devices. It numbers the messages from 0."""

    def __init__(
        self,
        stack: contextlib.ExitStack,
        is_forward: bool,
        checkout: str = "",
        settings: str = FORWARD + TO_SQLITE,
    ) -> None:
        self.title = "A forward" if is_forward else "mosquitto and paho"
        if checkout:
            self.title += f" of {checkout}"
        self._environ = {"PYTHONPATH": checkout, "PYTHONSAFEPATH": "1"} if checkout else {}
        self._stack = stack
        self._settings = settings
        self._is_forward = is_forward
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=Path(__file__).parent)))
        self._port = free_port()
        self.sent = 0
        self.start()

    def start(self) -> None:
        settings = self._folder / "settings.toml"
        text = f'listen = "tcp://127.0.0.1:{self._port}"\n{self._settings}'
        commands = [[sys.executable, "-m", "broker", "-c", str(settings)]]
        if not self._is_forward:
            text = MOSQUITTO_SETTINGS.format(port=self._port, folder=self._folder)
            script = [sys.executable, "-m", __spec__.name, "--at", str(self._port), str(self._folder)]
            commands = [[find_program("mosquitto"), "-c", str(settings)], script]
        settings.write_text(text)
        self.processes: list[subprocess.Popen[str]] = [
            self._stack.enter_context(started(*command, **self._environ)) for command in commands
        ]
        read_line(self.processes[-1])
        self._devices: list[socket.socket] = [
            self._stack.enter_context(connect(self._port, number)) for number in range(DEVICES)
        ]

    def kill(self) -> None:
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait()

    def make_payload(self, number: int) -> bytes:
        return b'{"number": %d, "sensor": {"temperature": 21.5}}' % number

    def send(self, rate: int, seconds: float) -> int:
        """Let the devices publish in turn at QoS 1. Return the count once all are acknowledged."""
        count = max(1, int(rate * seconds))
        began = time.perf_counter()
        for index in range(count):
            if (pause := began + index / rate - time.perf_counter()) > 0:
                time.sleep(pause)
            device = self._devices[index % DEVICES]
            if index >= DEVICES:
                expect(device, PUBACK)
            payload = self.make_payload(self.sent + index)
            device.sendall(
                encode(Publish(f"plant/{index % DEVICES}/state", payload, 1, packet_id=1), VERSION)
            )
        for device in self._devices[:count]:
            expect(device, PUBACK)
        self.sent += count
        return count

    def count_rows(self, what: str = "max(rowid)") -> int:
        uri = f"{(self._folder / 'history.db').absolute().as_uri()}?mode=ro"
        with (
            contextlib.suppress(sqlite3.OperationalError),  # there is no table yet
            contextlib.closing(sqlite3.connect(uri, uri=True)) as database,
        ):
            return int(database.execute(f"SELECT {what} FROM states").fetchone()[0] or 0)
        return 0

    def wait_for_rows(self, wanted: float) -> None:
        count, changed_at = -1, 0.0
        while (latest := self.count_rows()) < wanted:
            if latest != count:
                count, changed_at = latest, time.monotonic()
            elif time.monotonic() - changed_at > QUIET_SECONDS:
                return
            time.sleep(0.01)

    def measure_turn(self, rate: int) -> float:
        """Return the microseconds of CPU time for each message, until its row is in the database."""
        before = sum(map(cpu_seconds, self.processes))
        count = self.send(rate, TURN_SECONDS)
        self.wait_for_rows(self.sent)
        return 1e6 * (sum(map(cpu_seconds, self.processes)) - before) / count

    def measure_kills(self, rate: int, kills: int) -> tuple[int, int]:
        """Kill all its processes under load. Return the numbers of missing and of surplus rows."""
        for _ in range(kills):
            self.send(rate, 4 * TURN_SECONDS)
            self.kill()
            self.start()
        self.wait_for_rows(float("inf"))
        distinct = self.count_rows("count(DISTINCT number)")
        return self.sent - distinct, self.count_rows("count(*)") - distinct


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--at", nargs=2, help=argparse.SUPPRESS)
    parser.add_argument("--rate", type=int, default=2000, help="messages a second")
    parser.add_argument("--turns", type=int, default=80, help="for each set-up")
    parser.add_argument("--kills", type=int, default=3, help="for each set-up")
    parser.add_argument(
        "--against", default="", help="another checkout to compare with, instead of mosquitto"
    )
    options = parser.parse_args()
    if options.at:
        run_script(int(options.at[0]), options.at[1])
        return
    with contextlib.ExitStack() as stack:
        setups = [
            SetUp(stack, is_forward=True),
            SetUp(stack, is_forward=bool(options.against), checkout=options.against),
        ]
        turns = [[each.measure_turn(options.rate) for each in setups] for _ in range(options.turns + 1)]
        costs = [statistics.median(column) for column in zip(*turns[1:], strict=True)]  # one to warm up
        print(
            f"| Set-up | CPU time, µs per message | Ratio | Lost in {options.kills} kills | Inserted twice |"
        )
        print("| --- | ---: | ---: | ---: | ---: |")
        for setup, cost in zip(setups, costs, strict=True):
            lost, repeated = setup.measure_kills(options.rate, options.kills)
            print(f"| {setup.title} | {cost:,.0f} | {costs[1] / cost:.2f} | {lost:,} | {repeated:,} |")


if __name__ == "__main__":
    main()
