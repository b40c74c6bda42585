"""With `store.on_failure = "memory"`, a daemon whose disk is in trouble serves from memory and catches up."""

import errno
import json
import urllib.request
from contextlib import ExitStack, closing

import pytest

from tests.conformance import wire
from tests.support.effort import case
from tests.support.ports import free_port
from tests.support.volume import small_volume
from tests.support.waiting import wait_until
from tests.system.faults.scene import WAIT, Scene, Sender, rest, text
from tests.system.faults.shim import HELD, Disk

REFUSALS = (0x83, 0x97)
MEMORY = "store.on_failure=memory"
TROUBLES = ("full", "failing", "hanging")


class House(Scene):
    """A daemon whose disk can get into one kind of trouble."""

    def __init__(self, stack, folder, trouble, *settings):
        self.trouble = trouble
        self.http = f"127.0.0.1:{free_port()}"
        settings = (f"http.listen={self.http}", "capacity.sys_interval=0.1", *settings)
        if trouble == "full":
            self.volume = stack.enter_context(small_volume(folder, 32 << 20))
            super().__init__(folder, *settings)
            self.broker.prefix = self.volume.prefix
        else:
            folder.mkdir()
            self.disk = stack.enter_context(Disk(folder))
            super().__init__(folder, *settings, environ=self.disk.environ())
        stack.enter_context(closing(self))
        if trouble != "full":
            stack.callback(self.disk.free)
        self.start()

    def break_disk(self):
        """Return once the broker has noticed."""
        if self.trouble == "full":
            self.volume.fill()
            wait_until(lambda: self.gauge("store/disk/free_bytes") == "0", "the store notices")
            return
        if self.trouble == "failing":
            self.disk.write_error = errno.EIO
        else:
            self.disk.sync_delay = HELD
        self.client("first").send(wire.publish("first", b"first", qos=1, retain=True, packet_id=1))
        wait_until(lambda: self.gauge("store/state") != "ok", "the store notices")

    def mend_disk(self):
        """Return once everything is written."""
        self.volume.free() if self.trouble == "full" else self.disk.free()
        wait_until(lambda: self.gauge("store/state") == "ok", "the store recovers")
        wait_until(lambda: self.gauge("store/unsynced/messages") == "0", "everything is written")
        assert Sender(self.client("last"), "last").send(retain=True) == 0

    def gauge(self, name):
        client = self.client("watcher")
        client.subscribe(f"$SYS/broker/{name}")
        value = text(client.expect("PUBLISH", timeout=WAIT).payload)
        client.transport.close()
        return value

    def http_request(self, path):
        request = f"http://{self.http}/{path}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(request, timeout=WAIT) as reply:
            return reply.read().decode()

    def problems(self):
        return " ".join(each["text"] for each in json.loads(self.http_request("api/v1/status"))["problems"])

    def retained(self):
        reader = self.client("reader")
        reader.subscribe("state/#")
        return sorted(rest(reader))


@pytest.fixture
def new_house(tmp_path):
    with ExitStack() as stack:
        yield lambda trouble, *settings: House(stack, tmp_path / "disk", trouble, MEMORY, *settings)


@pytest.mark.parametrize("trouble", TROUBLES)
def test_the_house_keeps_working_and_loses_nothing(new_house, trouble):
    house = new_house(trouble)
    house.session("holder", "meter", qos=1)
    hub = house.client("hub", keep=3600)
    hub.subscribe("state/#", qos=1)
    lamp = house.client("lamp", version=4)
    lamp.publish("state/lamp", "on", 1, retain=True)
    assert rest(hub) == ["on"]
    house.break_disk()

    lamp.publish("state/lamp", "off", 0, retain=True)
    lamp.publish("state/door", "open", 0, retain=True)
    lamp.publish("state/picture", b"picture" + bytes(3_000_000), 1, retain=True)
    assert rest(hub) == ["off", "open", "picture"]
    assert house.retained() == ["off", "open", "picture"]
    meter = Sender(house.client("meter"), "meter", 1000)
    assert [meter.send() for _ in range(1500)] == [0] * 1500
    assert Sender(house.client("producer"), "$queue/jobs", 1_000_000).send() in REFUSALS
    house.client("sensor", keep=3600, will=wire.will("state/sensor", b"")).subscribe("command", qos=1)

    wait_until(lambda: int(house.gauge("store/unsynced/messages")) > 1000, "the gauge counts them")
    assert "only in memory" in house.problems()
    assert "pybroker_store_unsynced_bytes" in house.http_request("metrics")
    wait_until(lambda: "only in memory" in house.broker.log(), "the log says so")

    house.mend_disk()
    assert "only in memory" not in house.problems()
    house.broker.stop()
    house.start()
    assert house.holder(len(meter.taken)) == meter.taken
    assert house.retained() == ["off", "open", "picture"]
    house.client("sensor", keep=3600, session_present=True)


@pytest.mark.parametrize("trouble", [case(each, quick=each == "full") for each in TROUBLES])
def test_what_has_caught_up_survives_a_kill(new_house, trouble):
    house = new_house(trouble)
    house.session("holder", "meter")
    house.break_disk()
    meter = Sender(house.client("meter"), "meter", 20_000)
    assert [meter.send(1 + number % 2) for number in range(200)] == [0] * 200
    Sender(house.client("camera"), "state/picture", 3_000_000).send(retain=True)
    house.mend_disk()
    house.crash()
    assert sorted(house.holder(len(meter.taken))) == sorted(meter.taken)
    assert house.retained() == ["state/picture 1"]


def test_a_crash_loses_only_what_the_disk_did_not_take(new_house):
    house = new_house("full")
    house.session("holder", "meter", qos=1)
    camera = Sender(house.client("camera"), "state/picture", 100_000)
    meter = Sender(house.client("meter"), "meter", 20_000)
    assert [camera.send(retain=True), meter.send()] == [0, 0]
    house.break_disk()
    camera.ballast = bytes(3_000_000)
    assert [camera.send(retain=True), *(meter.send() for _ in range(100))] == [0] * 101
    house.crash()
    kept = house.holder()
    assert 1 <= len(kept) < 100 and kept == meter.taken[: len(kept)]
    assert house.retained() == ["state/picture 1"]
    assert "skipped row" not in house.broker.log()


def test_a_crash_does_not_reuse_the_identifier_of_an_unwritten_qos_2_message(new_house):
    house = new_house("full")
    reader = house.client("holder", keep=3600)
    reader.subscribe("camera", qos=2)
    reader.auto_ack = False
    house.break_disk()
    assert Sender(house.client("camera"), "camera", 3_000_000).send(2) == 0
    packet_id = reader.expect("PUBLISH", timeout=WAIT).packet_id
    house.crash()
    reader = house.client("holder", keep=3600, session_present=True)
    reader.expect("PUBREL", timeout=WAIT, packet_id=packet_id)


@pytest.mark.parametrize("trouble", ["full", "failing"])
def test_memory_is_limited_too_and_a_deletion_frees_it(new_house, trouble):
    house = new_house(trouble, "capacity.maximum_bytes=16MB")
    house.session("holder", "meter", qos=1)
    house.session("other", "other", qos=1)
    house.break_disk()
    meter = Sender(house.client("meter"), "meter", 100_000)
    meter.until(0x97 if trouble == "full" else 0x83)
    assert 50 < len(meter.taken) < 110
    house.client("holder").disconnect()  # a clean start
    wait_until(lambda: int(house.gauge("store/messages/bytes")) < 1_000_000, "the memory is free")
    assert Sender(house.client("sender"), "other", 3_000_000).send() == 0


def test_a_hanging_disk_stops_only_the_heavy_publisher_and_only_for_a_while(new_house):
    house = new_house("hanging")
    house.session("holder", "#", qos=1)
    lamp, camera, producer = house.client("lamp"), house.client("camera"), house.client("producer")
    house.disk.sync_delay = HELD
    producer.send(wire.publish("$queue/jobs", b"job", qos=1, packet_id=1))
    lamp.send(wire.publish("lamp", b"on", qos=1, packet_id=1))
    camera.send(wire.publish("camera", bytes(10_000_000), qos=1, packet_id=1))
    wait_until(lambda: int(house.gauge("store/messages/bytes")) > 10_000_000, "the upload has arrived")
    lamp.ping()
    lamp.ping()
    lamp.expect("PUBACK", timeout=WAIT, reason_code=0)
    camera.expect("PUBACK", timeout=WAIT, reason_code=0)
    assert "has not answered" in house.gauge("store/state")
    assert "has not answered" in house.broker.log()
    assert "cannot be written" in house.problems()
    assert producer.drain() == [] and not producer.inbox, "a job is acknowledged only when it is stored"
    house.mend_disk()
    producer.expect("PUBACK", timeout=WAIT, reason_code=0)
    house.crash()
    assert house.holder(3) == ["on", "", "last 1"]
