"""What a bridge forwards, drops and refuses."""

import asyncio
import os
import random
import ssl
import subprocess
import sys
import time
import tracemalloc

import pytest
import trustme

from broker import Config, ConfigError, HookBase, Limits, QuotaExceeded
from broker.cli.main import main
from broker.config import Bridge, Capacity, MessageLog, Streams
from broker.outgoing.mqtt import connect
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.message import Message
from broker.packet.packets import Connect, Puback, Publish, Pubrec, SubscribeRequest
from broker.queues.sink import StreamPublisher
from broker.runtime import system
from tests.bridge.conftest import free_port, gauge, topic
from tests.bridge.remote import INVALID_PUBLISH, Remote
from tests.bridge.support import Drops
from tests.support.paho import Paho
from tests.support.peer import memory_broker, run_async
from tests.support.process import ROOT
from tests.support.tools import require_tool
from tests.support.waiting import wait_until
from tests.system.end_to_end.mosquitto import READY, Subscriber

versions = pytest.mark.parametrize("version", ["3.1.1", "5"])


@versions
def test_directions_and_prefixes_without_echo(site, version):
    port = site.mosquitto()
    rules = [topic(f"{way}/#", way, local_prefix="l/", remote_prefix="r/7/") for way in ("in", "out", "both")]
    edge = site.bridged(port, *rules, version=version)
    site.wait_for_log("r/7/both/#")
    clients = {"l/": site.client(edge.port(), "#"), "r/7/": site.client(port, "#")}
    steps = [("l/", "in", False), ("r/7/", "out", False), ("l/", "both", True), ("r/7/", "both", True)]
    for qos in (0, 1, 2):
        for origin, way, crosses in [*steps, ("l/", "out", True), ("r/7/", "in", True)]:
            clients[origin].publish(f"{origin}{way}/ü", origin, qos)
            for prefix in clients if crosses else [origin]:
                (message,) = clients[prefix].take()
                assert (message.topic, message.payload) == (f"{prefix}{way}/ü", origin.encode())
                assert message.qos == min(qos, 1)
    assert site.client(edge.port(), "$SYS/broker/bridges/up/connections").payloads(1) == [b"1"]


def test_properties_cross_and_a_reply_may_copy_them(site, tmp_path):
    port = site.mosquitto()
    message_log = MessageLog(path=tmp_path / "log", compress=False)
    edge = site.bridged(port, topic("ask"), topic("reply", "in"), config={"message_log": message_log})
    site.wait_for_log("1 reply")
    local, remote = site.client(edge.port(), "reply"), site.client(port, "ask")
    sent = {"ResponseTopic": "reply", "CorrelationData": b"\0\xff", "ContentType": "text/plain"}
    local.publish("ask", "?", 1, UserProperty=("a", "b"), MessageExpiryInterval=500, **sent)
    request = remote.take()[0].properties
    remote.publish("reply", "!", 1, UserProperty=request.UserProperty, MessageExpiryInterval=500, **sent)
    for properties in (request, local.take()[0].properties):
        assert {name: getattr(properties, name) for name in sent} == sent
        assert properties.UserProperty[0] == ("a", "b")
        assert 400 < properties.MessageExpiryInterval <= 500
    edge.close()
    assert any(b"$bridge/up" in path.read_bytes() for path in tmp_path.glob("log/**/*") if path.is_file())


@versions
def test_retained_messages_converge(site, version):
    port = site.mosquitto()
    relay = site.relay(port)
    relay.muted.add("acks")
    site.client(port).publish("s/shared", "old", 1, True)
    edge = site.bridged(relay.port, topic("s/#", "both"), version=version)
    edge.publish("s/shared", "new", retain=True)
    site.client(port).publish("s/remote", "fetched", 1, True)
    local = site.client(edge.port(), "s/remote")
    relay.cut()
    assert local.payloads(1) == [b"fetched"]
    for each in (port, edge.port()):
        assert sorted(site.client(each, "s/#").payloads(2)) == [b"fetched", b"new"]
    edge.close()
    empty = site.bridged(port, topic("s/#", "both"), version=version)
    assert sorted(site.client(empty.port(), "s/#").payloads(2)) == [b"fetched", b"new"]


def test_changed_rules_and_state_topic(site, tmp_path):
    port = site.mosquitto()
    states = site.client(port, "state")
    first = site.bridged(port, topic("old", "in"), store=tmp_path / "db", state_topic="state")
    assert states.payloads(1) == [b"1"]
    first.publish("new", "retained earlier", qos=1, retain=True)
    first.close()
    assert states.payloads(1) == [b"0"]
    site.bridged(port, topic("new"), store=tmp_path / "db")
    assert site.client(port, "new").payloads(1) == [b"retained earlier"]
    site.wait_for_log("edge old")  # the line for UNSUBSCRIBE


def test_filter_is_given_up_even_if_its_bridge_stopped_while_subscribing(site, tmp_path, monkeypatch):
    port = site.mosquitto()
    with monkeypatch.context() as patch:
        patch.setattr("broker.bridge.link.Link._synchronize", lambda *_: asyncio.Event().wait())
        first = site.bridged(port, topic("old", "in"), store=tmp_path / "db")
        site.wait_for_log("edge 1 old")
        first.close()
    site.bridged(port, topic("new"), store=tmp_path / "db")
    site.wait_for_log("edge old")


def test_a_ring_ends(site):
    drops = Drops()
    port = free_port()
    first = site.bridged(port, topic("#"), hooks=[drops])
    site.bridged(first.port(), topic("#"), config={"listen": (f"tcp://127.0.0.1:{port}",)})
    watcher = site.client(port, "t")
    first.publish("t", "once", qos=1)
    wait_until(lambda: drops.reasons == ["bridge_loop"])
    first.publish("t", "next", qos=1)
    assert watcher.payloads(2) == [b"once", b"next"]


@pytest.mark.parametrize(
    ("line", "settings"),
    [
        ("message_size_limit 500", {}),
        ("max_packet_size 500", {}),
        ("max_packet_size 500", {"version": "3.1.1", "maximum_packet_size": 500}),
        ("acl_file {}/acl", {}),
    ],
)
def test_a_refused_message_does_not_block_the_rest(site, tmp_path, line, settings):
    (tmp_path / "acl").write_text("topic good\n")
    port = site.mosquitto(line.format(tmp_path), "retain_available false")
    remote = site.client(port, "#")
    drops = Drops()
    edge = site.bridged(port, topic("#"), hooks=[drops], **settings)
    edge.publish("bad", bytes(1000), qos=1)
    edge.publish("good", "ok", qos=1, retain=not settings)
    assert remote.payloads(1) == [b"ok"]
    wait_until(lambda: drops.reasons == ["bridge_refused"])


@pytest.mark.parametrize("direction", ["in", "out"])
def test_a_quota_delays_messages(site, direction):
    class Full(HookBase):
        refusals = 3

        def on_taken(self, client, message, dup, origin):
            if origin == "client" and self.refusals:
                self.refusals -= 1
                raise QuotaExceeded("full")

    full = Full()
    center = site.serve(Config(listen=("ws://127.0.0.1:0/mqtt", "tcp://127.0.0.1:0")), [full])
    edge = site.bridged(0, topic("t", direction), hooks=[full], address=center.url("ws"))
    source, target = (edge, center) if direction == "out" else (center, edge)
    watcher = site.client(target.port(), "t")
    source.publish("t", "kept", qos=1, retain=True)
    assert watcher.payloads(1) == [b"kept"]
    assert full.refusals == 0


@pytest.mark.parametrize(("policy", "code"), [("refuse", 0x97), ("drop_newest", 0)])
def test_full_backlog_and_expiry(site, policy, code):
    port = site.mosquitto()
    relay = site.relay(port)
    relay.muted.add("acks")
    edge = site.bridged(relay.port, topic("t"), maximum_bytes=1000, queue_full=policy)
    local, remote = site.client(edge.port(), "t"), site.client(port, "t")
    local.publish("t", "QoS 0")
    assert local.publish("t", "expires", 1, MessageExpiryInterval=5) == 0
    assert local.publish("t", bytes(1000), 1) == 0
    assert local.publish("t", "no room", 1) == code
    assert edge.run(edge.broker.streams.list()) == []
    edge.advance(6)
    relay.cut()
    assert remote.payloads(1) == [bytes(1000)]
    wait_until(lambda: local.publish("t", "room again", 1) == 0 and not remote.messages.empty())
    assert remote.payloads(1) == [b"room again"]


@pytest.mark.parametrize(
    ("change", "warning"),
    [({}, ""), ({"password": "wrong"}, "Not authorized"), ({"ca": ""}, "CERTIFICATE_VERIFY_FAILED")],
)
def test_tls_and_credentials(site, certificates, tmp_path, caplog, change, warning):
    program = require_tool("mosquitto_passwd", install="mosquitto")
    subprocess.run([program, "-b", "-c", tmp_path / "passwd", "ann", "secret"], check=True)
    tls_port = free_port()
    port = site.mosquitto(
        f"password_file {tmp_path}/passwd\nlistener {tls_port} 127.0.0.1\nrequire_certificate true",
        f"cafile {certificates.ca}\ncertfile {certificates.server}\nkeyfile {certificates.server}",
    )
    settings = {"ca": certificates.ca, "certificate": certificates.client, "password": "secret", **change}
    rules = topic("up"), topic("down", "in")
    edge = site.bridged(0, *rules, address=f"tls://127.0.0.1:{tls_port}", user_name="ann", **settings)
    if warning:
        wait_until(lambda: warning in caplog.text)
        return
    payload = bytes(range(256)) * 20_000
    remote = site.client(port, "up")
    edge.publish("up", payload, qos=1)
    remote.publish("down", remote.payloads(1)[0], 1, True)
    assert site.client(edge.port(), "down").payloads(1) == [payload]


def test_ciphers_reach_a_remote_broker_with_only_an_older_suite(site, tmp_path, caplog):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    pem = tmp_path / "server.pem"
    leaf = authority.issue_cert("127.0.0.1", key_type=trustme.KeyType.RSA)
    leaf.private_key_and_cert_chain_pem.write_to_path(pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("AES128-GCM-SHA256")
    remote = site.scripted(tls=context)
    settings = {"address": f"tls://127.0.0.1:{remote.port}", "ca": tmp_path / "ca.pem"}
    edge = site.bridged(0, topic("t"), **settings)
    wait_until(lambda: "cannot connect" in caplog.text)
    edge.close()
    site.bridged(0, topic("t"), ciphers="DEFAULT", **settings).publish("t", "x", qos=1)
    wait_until(lambda: remote.accepted == [b"x"])
    with pytest.raises(ConfigError, match="bridge up: ciphers 'NONSENSE' selects no cipher suite"):
        site.bridged(0, topic("t"), ciphers="NONSENSE", **settings)


def test_fallback_from_a_silent_address_with_many_open_files(site):
    port = site.mosquitto()
    relay = site.relay(port)
    relay.muted.add("acks")
    remote = site.client(port, "t")
    system.raise_descriptor_limit()
    for _ in range(1030):
        site.stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
    edge = site.bridged(relay.port, topic("t"), keep_alive=1, fallback_addresses=[f"127.0.0.1:{port}"])
    edge.publish("t", "x", qos=1)
    assert remote.payloads(1) == [b"x"]


VALID = '[[bridges]]\nname = "a"\naddress = "tls://127.0.0.1"\n[[bridges.topics]]\nfilter = "#"\n'


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (VALID * 2, "unique"),
        (VALID + 'remote_prefix = "site"', "'site#'"),
        (VALID.replace("//", "//ann:secret@"), "without credentials"),
        (VALID.replace('"a"', '"a"\nca = "missing.pem"'), "cannot load ca"),
        (VALID.replace('"a"', '"a"\nca = "ca.pem"').replace("tls:", "tcp:"), "must be a tls://"),
    ],
)
def test_invalid_settings(tmp_path, capsys, monkeypatch, text, error):
    monkeypatch.setattr("broker.cli.log_format.configure", lambda level, form: None)
    (tmp_path / "broker.toml").write_text(text)
    assert main(["check", str(tmp_path / "broker.toml"), "--set", "store.path=:memory:"]) == 2
    message = capsys.readouterr().err
    assert error in message and "secret" not in message


def test_a_bridge_needs_only_the_standard_library(tmp_path):
    (tmp_path / "broker.toml").write_text(VALID)
    command = [sys.executable, "-S", "-m", "broker", "check", "--set", "store.path=:memory:"]
    assert subprocess.run([*command, tmp_path / "broker.toml"], cwd=ROOT, capture_output=True).returncode == 0


def test_a_message_that_a_stream_delivers_itself_is_forwarded(site):
    """Cable publishes in this way."""
    port = site.mosquitto()
    remote = site.client(port, "chat")
    edge = site.bridged(port, topic("chat"), config={"streams": Streams(topics=("chat",))})
    source = StreamPublisher("program", "", None)
    edge.run(edge.broker._core.publishing.publish(source, Message("chat", b"hello", 1)))
    assert remote.payloads(1) == [b"hello"]


@versions
def test_control_characters_do_not_block_the_backlog(site, version):
    """mosquitto disconnects a client that sends them."""
    port = site.mosquitto()
    remote = site.client(port, "#")
    drops = Drops()
    edge = site.bridged(port, topic("#"), hooks=[drops], version=version)
    for number in range(5):
        edge.publish("sensor\r\n", "bad", qos=1)
        edge.publish("sensor", str(number), qos=1)
    assert remote.payloads(5) == [b"0", b"1", b"2", b"3", b"4"]
    assert drops.reasons == ["bridge_refused"] * 5


def test_a_byte_order_mark_in_a_property_comes_in(site):
    port = site.mosquitto()
    edge = site.bridged(port, topic("t", "in"))
    site.wait_for_log("1 t")
    edge.publish(READY, "yes", retain=True)
    with Subscriber(["-h", "127.0.0.1", "-p", str(edge.port())], "-V", "5", "-t", "t") as local:
        site.client(port).publish("t", "x", 1, UserProperty=("column", "\ufeffid"))
        assert local.take()[0]["properties"]["user-properties"]["column"] == "\ufeffid"


def test_a_message_that_a_queue_refuses_is_not_forwarded(site):
    port = site.mosquitto()
    remote = site.client(port, "#")
    local = site.client(site.bridged(port, topic("jobs", local_prefix="$queue/")).port())
    assert local.publish("$queue/jobs", "refused", 1, UserProperty=("expect", "7")) == 0x83
    assert local.publish("$queue/jobs", "stored", 1) == 0
    assert remote.payloads(1) == [b"stored"]


def test_no_client_can_use_the_client_id_of_a_bridge(site):
    edge = site.bridged(site.mosquitto(), topic("t"))
    client = Paho("$bridge/up")
    site.stack.callback(client.close)
    assert client.connect("127.0.0.1", edge.port()).reason == 0x85


def test_an_invalid_property_does_not_block_incoming_messages(site):
    remote = site.scripted()
    drops = Drops()
    edge = site.bridged(remote.port, topic("t", "in"), hooks=[drops])
    wait_until(lambda: gauge(edge, "connected"))
    local = site.client(edge.port(), "t")
    site.thread.run(remote.send(INVALID_PUBLISH, Publish("t", b"good", 1, packet_id=2)))
    assert local.payloads(1) == [b"good"]
    assert drops.reasons == ["refused"]


@versions
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_an_oversized_incoming_message_is_skipped_without_being_buffered(site, version, qos):
    remote = site.scripted()
    drops = Drops()
    config = {"limits": Limits(maximum_packet_size=1 << 20)}
    edge = site.bridged(remote.port, topic("t", "in"), hooks=[drops], config=config, version=version)
    wait_until(lambda: gauge(edge, "connected"))
    local = site.client(edge.port(), "t")
    wire_version = Version.MQTT_5 if version == "5" else Version.MQTT_3_1_1
    data = encode(Publish("t", bytes(30_000_000), qos, packet_id=qos), wire_version)

    async def send():
        for start in range(0, len(data), 1 << 18):
            await remote.send(data[start : start + (1 << 18)])
            await remote.drain()
        await remote.send(Publish("t", b"good", 1, packet_id=7))

    tracemalloc.start()
    try:
        site.thread.run(send())
        assert local.payloads(1) == [b"good"]
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()
    assert drops.reasons == ["refused"]
    expected = [qos, 7] if qos else [7]
    wait_until(lambda: [each.packet_id for each in remote.of_type(Puback | Pubrec)] == expected)
    assert remote.connections == 1


def test_a_message_without_room_for_the_loop_mark_does_not_block_the_rest(site):
    hub = site.serve(Config(listen=("tcp://127.0.0.1:0",)))
    remote = site.client(hub.port(), "t")
    local = site.client(site.bridged(hub.port(), topic("t")).port())
    for count in (1000, 999):
        assert local.publish("t", str(count), 1, UserProperty=[("a", "b")] * count) == 0
    assert remote.payloads(1) == [b"999"]


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("version", [Version.MQTT_3_1_1, Version.MQTT_5])
def test_the_fast_lane_changes_nothing(site, tmp_path, version, is_stored):
    """Runs mix bridged topics with others that have a subscriber, properties, a lower QoS or no rule."""
    dice = random.Random(1)
    names = ["a/1", "a/ü", "a/1", "a/2", "a/2", "a/read", "low", "other"]
    packets = [
        Publish(dice.choice(names), bytes(dice.choice((0, 5, 200))), 1, packet_id=number, properties=extra)
        for number, extra in enumerate(dice.choices([{}, {"content_type": "x"}], (20, 1), k=300), 1)
    ]

    async def send(edge):
        connection = await connect(edge.url(), Connect("c", version))
        await connection.subscribe([SubscribeRequest("a/read")])
        answers = []
        connection.on_acknowledgements = answers.extend
        connection.write(b"".join(encode(packet, version) for packet in packets))
        while len(answers) < len(packets):
            await connection.ping()
        count = sum(packet.topic_name == "a/read" for packet in packets)
        while count:
            count -= len(await connection.receive())
        await connection.close()
        return answers

    results = []
    for fast_lane in (True, False):
        remote = site.scripted()
        store = tmp_path / f"{fast_lane}.db" if is_stored else ""
        rules = topic("a/#", remote_prefix="r/"), topic("low", qos=0)
        config = {"capacity": Capacity(fast_lane=fast_lane)}
        edge = site.bridged(remote.port, *rules, store=store, config=config, loop_detection=False)
        wait_until(lambda edge=edge: gauge(edge, "connected"))
        answers = edge.run(send(edge))
        count = sum(packet.topic_name != "other" for packet in packets)
        wait_until(lambda remote=remote, count=count: len(remote.accepted) == count)
        results.append((answers, remote.of_type(Publish)))
    assert results[0] == results[1]


@pytest.mark.parametrize("step", [30 * 86400, -30 * 86400])
@run_async
async def test_step_of_the_system_time_does_not_change_the_age_of_a_message(step):
    remote = Remote()
    remote.refuse_connect = lambda packet: 0x88
    await remote.start()
    delays = {"retry_delay": 0.05, "maximum_retry_delay": 0.1}
    bridge = Bridge(
        name="up", address=f"127.0.0.1:{remote.port}", topics=(topic("t"),), maximum_age=3600, **delays
    )
    ahead = {"clock": 0, "wall": 0}
    clocks = {"clock": lambda: time.monotonic() + ahead["clock"], "wall": lambda: time.time() + ahead["wall"]}
    async with memory_broker(Config(bridges=(bridge,)), **clocks) as broker:
        await broker.publish("t", "old", qos=1)
        ahead = {"clock": 7200, "wall": 7200}
        await broker.publish("t", "young", qos=1)
        ahead["wall"] += step
        remote.refuse_connect = lambda packet: 0
        await asyncio.to_thread(wait_until, lambda: remote.accepted)
        assert remote.accepted == [b"young"]
    await remote.close()
