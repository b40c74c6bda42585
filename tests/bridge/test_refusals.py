"""One message does not stop a bridge, and an outage or a passing quota sets nothing aside."""

import random

import pytest

from broker.config import Capacity, Config
from broker.packet.packets import Disconnect, Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.app.support import problems
from tests.bridge.conftest import full, gauge, topic
from tests.bridge.support import TEN, hurry, let_pass, publish_all
from tests.bridge.support import frequent_ticks as frequent_ticks
from tests.support.waiting import wait_until

FAULTS = [0x80, 0x83, 0x91, 0x97, "close", "ignore", "hang", Disconnect(0x97), Disconnect(0x82)]


def distinct(payloads):
    return list(dict.fromkeys(payloads))


@pytest.mark.parametrize("fault", [*FAULTS, 0x87, 0x90, 0x99, Disconnect(0x95)], ids=str)
@pytest.mark.parametrize(
    ("other", "qos", "window"),
    [("other", 1, 20), full("bad", 2, 1), full("other", 2, 1), full("bad", 1, 20)],
)
def test_one_message_is_set_aside_and_the_others_flow(site, caplog, fault, other, qos, window):
    remote = site.scripted(lambda packet: fault if packet.payload == b"x" else 0, {"receive_maximum": window})
    edge = site.bridged(remote.port, topic("#", qos=2))
    edge.publish("bad", "x", qos=qos)
    hurry(edge, lambda: "a message on 'bad'" in caplog.text)
    publish_all(edge, other, TEN, qos)
    hurry(edge, lambda: distinct(remote.accepted) == TEN)
    hurry(edge, lambda: gauge(edge, "set_aside") == 1, step=5)
    assert "set aside a message on 'bad'" in caplog.text
    wait_until(lambda: gauge(edge, "queued_bytes") == 0)
    assert (gauge(edge, "queued"), gauge(edge, "retrying"), gauge(edge, "sent")) == (0, 0, 10)


@pytest.mark.parametrize("fault", [0x83, 0x97, "close", "hang", full("ignore"), full(Disconnect(0x97))])
def test_nothing_is_set_aside_while_the_remote_broker_accepts_nothing(site, fault):
    remote = site.scripted()
    edge = site.bridged(remote.port, topic("#"))
    edge.publish("a", "first", qos=1)
    wait_until(lambda: gauge(edge, "sent") == 1)
    remote.judge = lambda packet: fault
    payloads = [b"%d" % number for number in range(300)]
    for number, payload in enumerate(payloads):
        edge.publish(f"t/{number % 3}", payload, qos=1)
    let_pass(edge, 60)
    let_pass(edge, 600, step=100)
    remote.judge = lambda packet: 0
    hurry(edge, lambda: gauge(edge, "queued") == 0)
    assert set(remote.accepted) == {b"first", *payloads}
    assert gauge(edge, "set_aside") == 0


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_quota_on_one_topic_delays_only_that_topic_and_keeps_its_order(site, tmp_path, is_stored):
    remote = site.scripted(lambda packet: 0x97 if packet.topic_name == "full" else 0)
    store = tmp_path / "db" if is_stored else ""
    edge = site.bridged(remote.port, topic("#", qos=2), store=store)
    remote.session_present = True
    delayed = [b"full %d" % number for number in range(120)]
    others = [b"other %d" % number for number in range(120)]
    for pair in zip(delayed, others, strict=True):
        edge.publish("full", pair[0], qos=2)
        edge.publish("other", pair[1], qos=2)
    wait_until(lambda: gauge(edge, "sent") == 120)
    let_pass(edge, 60)
    assert (gauge(edge, "queued"), gauge(edge, "set_aside")) == (120, 0)
    if is_stored:
        edge.close()
        remote.judge = lambda packet: 0
        edge = site.bridged(remote.port, topic("#", qos=2), store=store)
    else:
        site.thread.run(recover_with_first(remote, delayed[0]))
    hurry(edge, lambda: gauge(edge, "queued") == 0)
    assert remote.accepted == others + delayed


async def recover_with_first(remote, payload):
    """End the quota just before the oldest message, so that no probe overtakes it."""

    def judge(packet):
        if packet.payload != payload:
            return 0x97
        remote.judge = lambda packet: 0
        return 0

    remote.judge = judge


@pytest.mark.parametrize("fault", [0x83, "close", "ignore"])
def test_a_topic_that_is_always_refused_does_not_fill_the_backlog(site, fault):
    remote = site.scripted(lambda packet: fault if packet.topic_name == "bad" else 0)
    edge = site.bridged(remote.port, topic("#"))
    publish_all(edge, "bad", TEN * 3)
    publish_all(edge, "good", TEN)
    hurry(edge, lambda: gauge(edge, "queued_bytes") == 0)
    assert (distinct(remote.accepted), gauge(edge, "set_aside")) == (TEN, 30)
    assert remote.connections < 20


def test_sent_messages_behind_a_quota_do_not_keep_the_backlog_full(site):
    remote = site.scripted(lambda packet: 0x97 if packet.topic_name == "full" else 0)
    edge = site.bridged(remote.port, topic("#"), maximum_bytes=10_000)
    edge.publish("full", "x", qos=1)
    publish_all(edge, "other", [bytes(1000)] * 8)
    hurry(edge, lambda: gauge(edge, "queued_bytes") == 0, step=0.5)
    assert gauge(edge, "set_aside") == 1


@pytest.mark.parametrize("qos", [1, 2])
def test_a_late_pubcomp_for_a_used_identifier_does_not_acknowledge_the_retry(site, qos):
    verdicts = [0x91, "ignore"]
    remote = site.scripted(lambda packet: verdicts.pop(0) if verdicts else 0)
    remote.ignored_types = (Pubrel,)
    edge = site.bridged(remote.port, topic("#", qos=2))
    edge.publish("a", "x", qos=qos)
    hurry(edge, lambda: not verdicts, step=0.1)
    packet_id = remote.of_type(Publish)[0].packet_id
    remote.ignored_types = ()
    refusal = (Puback if qos == 1 else Pubrec)(packet_id, 0x80)
    site.thread.run(remote.send(Pubcomp(packet_id), refusal), 30)
    hurry(edge, lambda: gauge(edge, "queued") == 0)
    assert remote.accepted == [b"x"]


def test_an_abandoned_qos_2_identifier_is_released(site):
    remote = site.scripted(lambda packet: "ignore" if packet.payload == b"x" else 0)
    remote.session_present = True
    edge = site.bridged(remote.port, topic("#", qos=2))
    edge.publish("bad", "x", qos=2)
    edge.publish("good", "y", qos=1)
    hurry(edge, lambda: remote.of_type(Pubrel))
    assert remote.of_type(Pubrel) == [Pubrel(remote.of_type(Publish)[0].packet_id)]


@pytest.mark.parametrize("seed", [2, *map(full, range(3, 20))])
def test_random_faults_lose_nothing(site, tmp_path, seed):
    dice = random.Random(seed)
    remote = site.scripted(lambda packet: dice.choice([0] * 60 + [0x80, 0x97, 0x97, "close"]))
    edge = site.bridged(remote.port, topic("#", qos=2), store=tmp_path / "db" if seed % 2 else "")
    payloads = {b"%d" % number for number in range(400)}
    for payload in payloads:
        edge.publish(f"t/{dice.randrange(5)}", payload, qos=dice.choice((1, 2)))
    wait_until(lambda: gauge(edge, "queued") < 100 or edge.advance(0.1))
    remote.judge = lambda packet: 0
    hurry(edge, lambda: gauge(edge, "queued_bytes") == 0)
    assert len(payloads.difference(remote.accepted)) <= gauge(edge, "set_aside") < 5
    assert gauge(edge, "queued") == gauge(edge, "retrying") == 0


def test_a_full_retained_store_does_not_stop_incoming_messages(site):
    port = site.mosquitto()
    edge = site.bridged(port, topic("#", "in"), config={"capacity": Capacity(maximum_retained_messages=1)})
    site.wait_for_log("1 #")
    local, remote = site.client(edge.port(), "#"), site.client(port)
    for payload in TEN:
        remote.publish(payload.decode(), payload, 1, True)
    hurry(edge, lambda: gauge(edge, "received") == 10)
    assert local.payloads(10) == TEN


def test_mosquitto_disconnects_for_an_oversized_message(site):
    port = site.mosquitto("max_packet_size 2000")
    remote = site.client(port, "#")
    edge = site.bridged(port, topic("#"), version="3.1.1", clean_start=True)
    edge.publish("bad", bytes(3000), qos=1)
    publish_all(edge, "good", TEN)
    hurry(edge, lambda: gauge(edge, "set_aside") == 1)
    assert remote.payloads(10) == TEN


def test_loop_of_the_program_leaves_room_while_the_remote_broker_refuses_it(site):
    remote = site.scripted(lambda packet: 0x97 if packet.topic_name == "full" else 0)
    edge = site.bridged(remote.port, topic("#"), maximum_bytes=200_000)
    edge.publish("full", "first", qos=None)
    wait_until(lambda: gauge(edge, "retrying"))
    for _ in range(300):
        edge.publish("full", bytes(1000), qos=None)
    publish_all(edge, "other", TEN)
    edge.publish("state", "on", qos=None, retain=True)
    hurry(edge, lambda: set(remote.accepted) == {*TEN, b"on"})


def test_bridge_at_qos_0_takes_no_jobs_of_a_group(site, caplog):
    hub = site.serve(Config(listen=["tcp://127.0.0.1:0"]))
    hub.publish("$queue/q", "job", qos=1)
    site.bridged(hub.port(), topic("$share/g/$queue/q", "in", qos=0))
    wait_until(lambda: "cannot subscribe to '$share/g/$queue/q'" in caplog.text)
    assert "gets no jobs of the queue 'q' in the group 'g'" in problems(hub.broker)


@pytest.mark.parametrize("retain", [False, True])
@pytest.mark.parametrize("fault", ["ignore", 0x97])  # only the first ends with a new connection
def test_a_loop_of_publish_leaves_room_for_devices_while_connected(site, fault, retain):
    remote = site.scripted(lambda packet: fault)
    edge = site.bridged(remote.port, topic("#"), maximum_bytes=200_000)
    wait_until(lambda: gauge(edge, "connected") == 1)
    for number in range(100):
        edge.publish("state", b"%10000d" % number, qos=None, retain=retain)
    publish_all(edge, "alarm", TEN, 1)
    remote.judge = lambda packet: 0
    hurry(edge, lambda: set(TEN) <= set(remote.accepted))
    if retain:
        hurry(edge, lambda: b"%10000d" % 99 in remote.accepted)
