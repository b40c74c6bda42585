"""The end of a connection while one of its hooks waits. tests/system/hook_variants has the state machine."""

import asyncio

import pytest

from broker import Capacity, Config
from broker.packet.packets import (
    Connack,
    Connect,
    Disconnect,
    Pingreq,
    Puback,
    Publish,
    Pubrel,
    Subscribe,
    SubscribeRequest,
    Unsubscribe,
    Will,
)
from tests.hook.waiting import Record, awaiting
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.waiting import until

TRIGGERS = {
    "on_connected": [],
    "on_publish": [Publish("t", b"judged")],
    "on_subscribe": [Subscribe(1, [SubscribeRequest("t")])],
    "on_unsubscribe": [Unsubscribe(1, ["t"])],
}
ENDINGS = {
    "ban": lambda broker: broker.ban(client_id="pi"),
    "disconnect": lambda broker: broker.disconnect("pi"),
    "disconnect_user": lambda broker: broker.disconnect_user("ann", delete_sessions=True),
    "delete_session": lambda broker: broker.delete_session("pi"),
}
PATIENT = Config(capacity=Capacity(grace_time=30, hook_timeout=30))  # a needless wait fails the test


@pytest.mark.parametrize("caller", ["hook", "task of the hook", "program"])
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("event", TRIGGERS)
@run_async
async def test_hook_finishes_and_later_input_is_cut_off(event, ending, caller, caplog):
    record = Record()
    may_continue = asyncio.Event()

    async def work():
        record.events.append("began")
        await may_continue.wait()
        if caller != "program":
            call = ENDINGS[ending](broker)
            await (call if caller == "hook" else asyncio.create_task(call))
        await asyncio.sleep(0.001)
        record.events.append("finished")

    async with memory_broker(PATIENT, hooks=[awaiting(event, work), record]) as broker:
        device = Peer(broker)
        await device.connect("pi", user_name="ann")
        device.send(*TRIGGERS[event], Publish("t", b"same read"))
        await until(lambda: record.events)
        device.send(Publish("t", b"next read"))
        if caller == "program":
            call = asyncio.create_task(ENDINGS[ending](broker))
            await device.expect(Disconnect)
            may_continue.set()
            await call
        may_continue.set()
        await until(lambda: "on_disconnect" in record.events, timeout=20)

    assert record.events == ["began", "finished", "on_disconnect"]
    assert record.dropped[:2] == [(b"same read", "cut_off"), (b"next read", "cut_off")]
    assert "cut_off" in caplog.text
    if event == "on_publish" and caller == "hook" and ending != "ban":
        assert (record.routed, record.dropped[2:]) == ([b"judged"], [])
    else:
        assert record.routed == []
        assert record.dropped[2:] == [(b"judged", "cut_off")] * (event == "on_publish")


@run_async
async def test_takeover_waits_for_one_hook_timeout_in_all():
    record = Record()
    hook = awaiting("on_publish", lambda: asyncio.sleep(0.05))
    payloads = [b"%03d" % number for number in range(200)]
    async with memory_broker(Config(capacity=Capacity(hook_timeout=0.3)), hooks=[hook, record]) as broker:
        device = Peer(broker)
        await device.connect("pi", will=Will("t", b"false will"))
        device.send(*(Publish("t", payload) for payload in payloads), Disconnect())
        assert (await Peer(broker).connect("pi")).reason_code == 0

    count = len(record.routed)
    assert 0 < count <= 7
    assert record.routed == payloads[:count]
    assert sorted(record.dropped) == [(payload, "cut_off") for payload in payloads[count:]]


@run_async
async def test_publisher_that_keeps_its_window_full_does_not_prolong_a_takeover():
    record = Record()
    hook = awaiting("on_publish", lambda: asyncio.sleep(0.001))
    async with memory_broker(PATIENT, hooks=[hook, record]) as broker:
        old = Peer(broker)
        await old.connect("pi")
        old.send(*(Publish("t", b"", 1, packet_id=number) for number in range(1, 21)))
        new = Peer(broker)
        new.send(Connect("pi"))
        acknowledged = 0
        while acknowledged < 100 and isinstance(packet := await old.recv(), Puback):
            acknowledged += 1
            old.send(Publish("t", b"", 1, packet_id=packet.packet_id))
        await new.expect(Connack)

    assert 20 <= acknowledged == len(record.routed) < 100


@pytest.mark.parametrize("qos", [0, 1, 2])
@run_async
async def test_value_that_a_hook_has_stored_is_also_routed(qos):
    hook = awaiting("store_retained", lambda: broker.ban(client_id="pi"))
    async with memory_broker(hooks=[hook]) as broker:
        watcher = Peer(broker)
        await watcher.connect()
        await watcher.subscribe("t")
        device = Peer(broker)
        await device.connect("pi")
        device.send(Publish("t", b"stored", qos, retain=True, packet_id=min(qos, 1)), Pubrel(1))
        assert (await watcher.expect(Publish)).payload == b"stored"


@pytest.mark.parametrize(
    ("address", "banned"),
    [("192.0.2.1:50123", "192.0.2.1"), ("[2001:db8::1]:50123", "2001:db8::1"), ("2001:db8::1:80",) * 2],
)
@run_async
async def test_ban_takes_the_address_of_a_client_with_its_port(address, banned):
    async with memory_broker() as broker:
        assert (await broker.ban(address=address)).value == banned


@run_async
async def test_pings_that_are_cut_off_are_not_decoded_one_by_one(caplog):
    async def disconnect_later():
        await asyncio.sleep(0.001)
        await broker.disconnect("pi")

    record = Record()
    hook = awaiting("on_publish", disconnect_later)
    async with memory_broker(hooks=[hook, record]) as broker:
        device = Peer(broker)
        await device.connect("pi")
        device.send(Publish("t"), *[Pingreq(), Puback(1)] * 1000, *[Publish("t", b"last"), Pingreq()] * 2)
        await until(lambda: record.dropped)

    assert record.dropped == [(b"last", "cut_off")] * 2
    assert ": 2 packets behind" in caplog.text
