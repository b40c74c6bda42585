"""No acknowledged message is lost or doubled, whatever happens to the broker and the database."""

import json
import random
import threading
import time
from contextlib import closing

import paho.mqtt.client as paho
import pytest

from tests.forwards.support import MockWebhook
from tests.support.postgresql import run_postgresql
from tests.system.faults.daemon import Restartable

MESSAGES = 100_000
KILLS = 10
MACHINES = 50
WINDOW = 500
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


def wait_for(condition, seconds=900):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


class Publisher:
    """Publishes at QoS 2, so that a message that it repeats after a kill is still one message."""

    def __init__(self, port):
        self.acknowledged = 0
        self._places = threading.Semaphore(WINDOW)
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, "plant", clean_session=False)
        self.client.max_inflight_messages_set(WINDOW)
        self.client.reconnect_delay_set(0.1, 0.1)
        self.client.on_publish = self._count
        self.client.connect("127.0.0.1", port)
        self.client.loop_start()
        threading.Thread(target=self._publish, daemon=True).start()

    def _count(self, *_):
        self.acknowledged += 1
        self._places.release()

    def _publish(self):
        for number in range(MESSAGES):
            self._places.acquire()
            self.client.publish(f"plant/{number % MACHINES}/state", json.dumps({"number": number}), 2)

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()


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
                wait_for(lambda due=due: publisher.acknowledged >= due)
                if kill == 5:
                    database.start()
                broker.kill()
                broker.start()
                if kill == 3:
                    wait_for(lambda due=due: publisher.acknowledged >= due + 2000)
                    database.stop()
            wait_for(lambda: publisher.acknowledged == MESSAGES)
        wait_for(lambda: len(webhook.requests) >= MESSAGES)
        wait_for(lambda: len({each["number"] for each in webhook.payloads}) == MESSAGES)
        wait_for(lambda: database.query("SELECT count(DISTINCT number) FROM states") == [(MESSAGES,)])
        assert broker.stop() == 0
        rows = database.query("SELECT number, machine FROM states ORDER BY number")
    assert rows == [(number, str(number % MACHINES)) for number in range(MESSAGES)]
    keys = {(each.headers["Idempotency-Key"], each.body["payload"]["number"]) for each in webhook.requests}
    assert len(keys) == len(dict(keys)) == MESSAGES
    assert broker.kills == KILLS
    assert broker.complaints and all("until the end of the outage" in each for each in broker.complaints)
