"""With default settings, a message that only memory would hold is not acknowledged. Live traffic goes on."""

from contextlib import ExitStack

import pytest

from tests.conformance import wire
from tests.support.waiting import wait_until
from tests.system.faults.scene import WAIT, Sender
from tests.system.faults.shim import HELD
from tests.system.faults.test_degraded import REFUSALS, House


@pytest.fixture
def new_house(tmp_path):
    with ExitStack() as stack:
        yield lambda trouble: House(stack, tmp_path / "disk", trouble)


def check_live_traffic(house, hub):
    """Connect a device with a persistent session and a will, let it publish, and lose it."""
    sensor = house.client("sensor", keep=3600, will=wire.will("live/sensor", b"offline", qos=1, retain=True))
    sensor.publish("live/reading", "21.5", 1)
    sensor.publish("live/sensor", "online", 0, retain=True)
    sensor.transport.close()
    got = [hub.expect("PUBLISH", timeout=WAIT).payload for _ in range(3)]
    assert got == [b"21.5", b"online", b"offline"]


@pytest.mark.parametrize("size", [20, 20_000])
@pytest.mark.parametrize("trouble", ["full", "failing"])
def test_every_acknowledged_message_survives_a_kill(new_house, trouble, size):
    house = new_house(trouble)
    house.session("holder", "meter", qos=1)
    house.session("absent", "$share/hubs/live/#", qos=1)
    hub = house.client("hub", keep=3600)
    hub.subscribe("$share/hubs/live/#", qos=1)
    meter = Sender(house.client("meter"), "meter", size)
    assert meter.send() == 0
    house.break_disk()

    lamp = house.client("lamp")
    lamps = [Sender(lamp, f"state/{number}", size) for number in range(30)]
    codes = [meter.send() for _ in range(300)] + [each.send(retain=True) for each in lamps]
    assert set(codes) <= {0, 0x10, *REFUSALS}
    if size > 20 or trouble == "failing":  # the headroom of a full volume still takes small messages
        assert codes[299] in REFUSALS and codes[-1] in REFUSALS
    check_live_traffic(house, hub)

    house.broker.kill()
    house.volume.free() if trouble == "full" else house.disk.free()
    house.start()
    assert house.holder(len(meter.taken)) == meter.taken
    assert len(house.retained()) == sum(code not in REFUSALS for code in codes[300:])


@pytest.mark.parametrize("count", [1, 20], ids=["alone", "pipelined"])
def test_the_acknowledgement_waits_for_a_hanging_disk(new_house, count):
    house = new_house("hanging")
    house.session("holder", "meter", qos=1)
    hub = house.client("hub", keep=3600)
    hub.subscribe("live/#", qos=1)
    early, late = house.client("early"), house.client("late")
    early.publish("meter", "before", 1)
    house.disk.sync_delay = HELD
    early.send(b"".join(wire.publish("meter", b"early", qos=1, packet_id=n + 1) for n in range(count)))
    wait_until(lambda: "has not answered" in house.gauge("store/state"), "the store notices")
    late.send(b"".join(wire.publish("meter", b"late", qos=1, packet_id=n + 1) for n in range(count)))
    hub.send(wire.publish("state/hub", b"up", qos=1, retain=True, packet_id=1))

    check_live_traffic(house, hub)
    assert "cannot be written" in house.problems()
    for client in (early, late, hub):
        assert client.drain() == [] and not client.inbox

    house.disk.free()
    for client in [early] * count + [late] * count + [hub]:
        client.expect("PUBACK", timeout=WAIT, reason_code=0x10 if client is hub else 0)
    house.crash()
    assert house.holder(2 * count + 1) == ["before"] + ["early"] * count + ["late"] * count
    assert house.retained() == ["up"]


def test_messages_above_the_ceiling_of_a_small_volume_are_delivered(new_house):
    house = new_house("full")
    house.session("holder", "meter", qos=1)
    meter = Sender(house.client("meter"), "meter", 10_000)
    for _ in range(3600):
        meter.send()
    assert len(meter.taken) > 1000
    assert house.holder(len(meter.taken)) == meter.taken
