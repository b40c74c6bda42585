"""No acknowledged message is lost or doubled, whatever happens to the broker and the database."""

import json
import random
import socket
import threading
import time
from contextlib import closing, suppress
from itertools import islice

import pytest
from paho.mqtt.publish import multiple

from tests.conformance import wire
from tests.forwards.support import MockWebhook, count_rows
from tests.support.influxdb import InfluxDb
from tests.support.mysql import MYSQL
from tests.support.postgresql import run_postgresql
from tests.support.waiting import wait_for_count, wait_until
from tests.system.faults.daemon import Restartable

WAIT_SECONDS = 900
MESSAGES = 100_000
KILLS = 10
MACHINES = 50
WINDOW = 500
DUP = 0x08
SETTINGS = """
[[forwards]]
name = "history"
topic = "plant/{{machine}}/state"
to = "{database}"
table = "states"
columns = {{ machine = "{{machine}}", number = "$.number" }}

[[forwards]]
name = "webhook"
topic = "plant/#"
to = "{webhook}"
"""


class Publisher:
    """Publishes at QoS 2, so that a message that it repeats after a kill is still one message.

    paho would not do: after a failed attempt to reconnect, it publishes released messages again.
    """

    def __init__(self, port, count=MESSAGES):
        self._count = count
        self.acknowledged = 0
        self._port = port
        self._numbers = iter(range(count))
        self._unfinished = {}  # the packet to repeat, by Packet Identifier
        self._is_closed = False
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self):
        while self.acknowledged < self._count and not self._is_closed:
            with (
                suppress(OSError),
                socket.create_connection(("127.0.0.1", self._port)) as connection,
                connection.makefile("rb") as answers,
            ):
                self._publish(connection, answers)
            time.sleep(0.1)

    def _publish(self, connection, answers):
        connection.sendall(wire.connect("plant", version=4, clean_start=False, keep_alive=0))
        answers.read(4)
        connection.sendall(b"".join(self._unfinished.values()))
        while self.acknowledged < self._count:
            for number in islice(self._numbers, WINDOW - len(self._unfinished)):
                packet_id = number % 65535 + 1
                payload = json.dumps({"number": number}).encode()
                topic = f"plant/{number % MACHINES}/state"
                packet = wire.publish(topic, payload, qos=2, packet_id=packet_id, version=4)
                self._unfinished[packet_id] = bytes([packet[0] | DUP]) + packet[1:]
                connection.sendall(packet)
            if len(answer := answers.read(4)) < 4:
                return
            packet_id = int.from_bytes(answer[2:])
            if answer[0] >> 4 == wire.PUBREC:
                self._unfinished[packet_id] = wire.pubrel(packet_id, version=4)
                connection.sendall(self._unfinished[packet_id])
            else:
                del self._unfinished[packet_id]
                self.acknowledged += 1

    def close(self):
        self._is_closed = True


def test_burst_sorts_correctly_after_a_kill(database, webhook, tmp_path):
    def read_numbers(order):
        return [number for (number,) in database.query(f"SELECT number FROM states ORDER BY {order}")]

    settings = tmp_path / "broker.toml"
    text = SETTINGS.format(database=database.url, webhook=webhook.url)
    settings.write_text(
        text.replace("columns = {", 'types.at = "text"\ncolumns = { at = "received_at", t = "received_at",')
    )
    burst = [("plant/press/state", json.dumps({"number": number}), 1) for number in range(500)]
    with closing(Restartable(tmp_path / "broker.db", flags=["-c", str(settings)])) as broker:
        broker.start()
        multiple(burst, "127.0.0.1", broker.port)
        broker.kill()
        broker.start()
        wait_until(lambda: {"number": 499} in webhook.payloads, timeout=50)
        tables = "SELECT name FROM sqlite_master" if database.is_sqlite else "SELECT tablename FROM pg_tables"
        wait_until(lambda: ("states",) in database.query(tables) and 499 in read_numbers("number"))
        assert broker.stop() == 0
    assert read_numbers("t, number DESC") == read_numbers("at, number DESC") == list(range(500))
    times = {each.body["received_at"]: each.body["payload"]["number"] for each in webhook.requests}
    assert [times[each] for each in sorted(times)] == list(range(500))


@pytest.mark.parametrize("count", [3000, pytest.param(MESSAGES, marks=[pytest.mark.full, pytest.mark.long])])
def test_influxdb_has_each_reading_once_and_in_order_after_kills_of_both_sides(tmp_path, count):
    def wait_for_points(wanted):
        wait_for_count(lambda: influx.count("number", "states"), wanted, "the points", interval=0.1)

    settings = tmp_path / "broker.toml"
    with (
        InfluxDb(tmp_path) as influx,
        closing(Restartable(tmp_path / "broker.db", flags=["-c", str(settings)])) as broker,
    ):
        settings.write_text(
            f'[[forwards]]\nname = "states"\ntopic = "plant/#"\nto = "{influx.url}"\nformat = "influx"'
        )
        broker.start()
        with closing(Publisher(broker.port, count)) as publisher:
            wait_for_points(1)
            influx.kill()
            wait_for_count(lambda: publisher.acknowledged, count / 2, timeout=WAIT_SECONDS)
            broker.kill()
            influx.start()
            broker.start()
            wait_for_points(count / 2)
            broker.kill()
            influx.kill()
            influx.start()
            broker.start()
            wait_for_points(count)
            assert wait_for_count(lambda: publisher.acknowledged, count) == count
        assert broker.stop() == 0
        points = influx.query("SELECT * FROM states")
    for machine in range(MACHINES):
        numbers = [each["number"] for each in points if each["topic"] == f"plant/{machine}/state"]
        assert numbers == list(range(machine, count, MACHINES))


@pytest.mark.parametrize("database", ["mariadb", MYSQL], indirect=True)
def test_mysql_has_each_row_once_and_in_order_after_kills_of_both_sides(database, tmp_path):
    def wait_for_rows(wanted):
        wait_for_count(lambda: count_rows(database), wanted, "the rows", interval=0.05)

    count = 20_000
    settings = tmp_path / "broker.toml"
    settings.write_text(SETTINGS.rpartition("[[forwards]]")[0].format(database=database.url))
    with closing(Restartable(tmp_path / "broker.db", flags=["-c", str(settings)])) as broker:
        broker.start()
        with closing(Publisher(broker.port, count)) as publisher:
            wait_until(lambda: database.query("SHOW TABLES"), "the table")
            for step, sides in enumerate([[database], [broker], [broker, database], [database, broker]], 1):
                wait_for_rows(step * count / 6)
                for side in sides:
                    side.kill()
                for side in sorted(sides, key=lambda side: side is broker):
                    side.start()
            wait_for_rows(count)
            assert wait_for_count(lambda: publisher.acknowledged, count) == count
        assert broker.stop() == 0
    rows = database.query("SELECT machine, number FROM states ORDER BY machine, received_at, number DESC")
    assert rows == sorted((str(number % MACHINES), number) for number in range(count))


@pytest.mark.full
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_every_message_arrives_once_after_ten_kills_and_an_outage(tmp_path):
    choices = random.Random(0)
    settings = tmp_path / "broker.toml"
    with (
        run_postgresql() as database,
        MockWebhook() as webhook,
        closing(Restartable(tmp_path / "broker.db", flags=["-c", str(settings)])) as broker,
    ):
        settings.write_text(SETTINGS.format(database=database.url, webhook=webhook.url))
        broker.start()
        with closing(Publisher(broker.port)) as publisher:
            for kill in range(KILLS):
                due = (kill + choices.uniform(0.5, 1)) * MESSAGES / (KILLS + 1)
                wait_until(lambda due=due: publisher.acknowledged >= due, timeout=WAIT_SECONDS, interval=0.05)
                if kill == 5:
                    database.start()
                broker.kill()
                broker.start()
                if kill == 3:
                    wait_until(
                        lambda due=due: publisher.acknowledged >= due + 2000,
                        timeout=WAIT_SECONDS,
                        interval=0.05,
                    )
                    database.stop()
            assert (
                wait_for_count(lambda: publisher.acknowledged, MESSAGES, timeout=WAIT_SECONDS, interval=0.05)
                == MESSAGES
            )
        wait_for_count(lambda: len(webhook.requests), MESSAGES, timeout=WAIT_SECONDS, interval=0.05)
        wait_until(
            lambda: len({each["number"] for each in webhook.payloads}) == MESSAGES,
            timeout=WAIT_SECONDS,
            interval=0.05,
        )
        wait_until(
            lambda: database.query("SELECT count(DISTINCT number) FROM states") == [(MESSAGES,)],
            timeout=WAIT_SECONDS,
            interval=0.05,
        )
        assert broker.stop() == 0
        rows = database.query("SELECT number, machine FROM states ORDER BY number")
    assert rows == [(number, str(number % MACHINES)) for number in range(MESSAGES)]
    keys = {(each.headers["Idempotency-Key"], each.body["payload"]["number"]) for each in webhook.requests}
    assert len(keys) == len(dict(keys)) == MESSAGES
    assert broker.kills == KILLS
    assert broker.complaints and all("until the end of the outage" in each for each in broker.complaints)
