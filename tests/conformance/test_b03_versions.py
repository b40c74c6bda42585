"""B03: versions."""

from __future__ import annotations

import pytest

from broker import ClientInfo, HookBase, Message
from tests.conformance import wire
from tests.conformance.client import Raw
from tests.conformance.codes import MALFORMED, REFUSED_3X, REFUSED_5
from tests.conformance.conftest import Serve
from tests.conformance.hooks import Policy, Seen
from tests.conformance.server import Server


@pytest.mark.parametrize(("name", "level"), [("MQTT", 4), ("MQTT", 5), ("MQIsdp", 3)])
def test_b03__supported_versions_are_accepted(server: Server, name: str, level: int) -> None:
    client = server.client(level)
    client.send(wire.connect("c", version=level, protocol_name=name, level=level))
    client.expect("CONNACK", reason_code=0)
    client.subscribe("t")
    client.publish("t", b"x", qos=1)
    client.expect("PUBLISH", payload="x")


@pytest.mark.parametrize("name", ["", "M", "mqtt", "MQTT ", "MQIsdP", "MQISDP", "HTTP/1", "\u00e9"])
def test_b03__any_other_name_closes_without_a_byte(server: Server, name: str) -> None:
    for version in (3, 4, 5):
        for level in (version, 0, 6, 0x84):
            raw = wire.connect("c", version=version, protocol_name=name, level=level)
            server.expect_refused(raw, wire.pingreq(), version=version)


UNSUPPORTED = [
    *[("MQTT", level, REFUSED_3X) for level in range(4)],
    *[("MQTT", level, REFUSED_5) for level in (6, 7, 0x7F, 0x85, 0xFF)],
    ("MQIsdp", 4, REFUSED_3X),
    ("MQIsdp", 5, REFUSED_5),
    ("MQIsdp", 0x84, REFUSED_3X),
    ("MQTT", 0x83, REFUSED_3X),
]


@pytest.mark.parametrize(("name", "level", "answer"), UNSUPPORTED)
def test_b03__unsupported_versions(server: Server, name: str, level: int, answer: bytes) -> None:
    client = server.client(5 if answer == REFUSED_5 else 4)
    client.send(wire.connect("c", protocol_name=name, level=level), wire.pingreq())
    refusal = client.expect_close(answer[3])
    assert refusal is not None and refusal.raw == answer


@pytest.mark.parametrize(
    ("version", "setting", "answer"),
    [(3, "mqtt_3_1", REFUSED_3X), (4, "mqtt_3_1_1", REFUSED_3X), (5, "mqtt_5", REFUSED_5)],
)
def test_b03__switched_off(serve: Serve, version: int, setting: str, answer: bytes) -> None:
    server = serve(**{setting: False})
    client = server.client(version)
    client.send(wire.connect("c", version=version), wire.pingreq())
    refusal = client.expect_close(answer[3])
    assert refusal is not None and refusal.raw == answer
    for other in {3, 4, 5} - {version}:
        server.connect("c", other).expect_nothing()


def bridge(server: Server, version: int, client_id: str = "bridge") -> Raw:
    client = server.client(version)
    client.send(wire.connect(client_id, version=version, level=0x80 | version))
    client.expect("CONNACK", reason_code=0)
    return client


@pytest.mark.parametrize("version", [3, 4])
def test_b03__a_bridge_hears_no_echo_and_keeps_retain(server: Server, version: int) -> None:
    one, plain, publisher = bridge(server, version), server.connect("plain", version), server.connect("p")
    for client in (one, plain):
        client.subscribe("t/#", "u", qos=1)
    one.publish("t/own", b"own", qos=1)
    publisher.publish("u", b"kept", qos=1, retain=True)
    publisher.publish("u", b"live", qos=1)
    for client, wanted in ((one, [("kept", True), ("live", False)]),
                           (plain, [("own", False), ("kept", False), ("live", False)])):  # fmt: skip
        found = client.drain()
        assert [(packet.payload.decode(), packet.retain) for packet in found] == wanted


@pytest.mark.parametrize("version", [3, 4])
def test_b03__bridges_switched_off(serve: Serve, version: int) -> None:
    server = serve(bridge_bit=False)
    client = server.client(version)
    client.send(wire.connect("c", version=version, level=0x80 | version), wire.pingreq())
    refusal = client.expect_close(1)
    assert refusal is not None and refusal.raw == REFUSED_3X
    server.connect("c", version).expect_nothing()


def test_b03__3_1_client_ids(server: Server) -> None:
    for client_id in ("c", "c" * 23, "c" * 24, "c" * 1000):
        server.connect(client_id, version=3).expect_nothing()
    for clean_start in (True, False):
        client = server.client(version=3)
        client.send(wire.connect("", version=3, clean_start=clean_start))
        client.expect_close(2)


def test_b03__3_1_has_no_session_present(server: Server) -> None:
    for number in range(2):
        client = server.client(version=3)
        assert client.connect("c", clean_start=False).raw == bytes.fromhex("20 02 00 00")
        if number:
            client.expect_messages(b"x", qos=1)
        else:
            client.subscribe("t", qos=1)
            client.drop()
            server.connect("p").publish("t", b"x", qos=1, reason=0)


def test_b03__refused_3_1_subscription_is_reported_as_granted(serve: Serve) -> None:
    server = serve(hooks=[Policy(subscribe={"no": 0x87})])
    client = server.connect("c", version=3)
    client.subscribe(("no", 1), ("yes", 1), ("no", 0), granted=[1, 1, 0])
    publisher = server.connect("p")
    publisher.publish("no", b"1", qos=1, reason=0x10)
    publisher.publish("yes", b"2", qos=1, reason=0)
    client.expect_messages(b"2")
    server.connect("d", version=4).subscribe(("no", 1), ("yes", 1), granted=[0x80, 1])


WITH_DUP = [
    (wire.subscribe(1, ("t", 1), version=4, first=0x8A), "SUBACK"),
    (wire.unsubscribe(1, "t", version=4, first=0xAA), "UNSUBACK"),
    (wire.pubrel(1, version=4, first=0x6A), "PUBCOMP"),
]


@pytest.mark.parametrize(("raw", "answer"), WITH_DUP)
def test_b03__dup_on_requests_of_3_1_alone(server: Server, raw: bytes, answer: str) -> None:
    client = server.connect("c", version=3)
    client.send(raw)
    client.expect(answer, packet_id=1)
    client.expect_nothing()
    server.expect_breach(raw, codes=MALFORMED, version=4)


def with_flags(raw: bytes, flags: int) -> bytes:
    return bytes([raw[0] & 0xF0 | flags]) + raw[1:]


@pytest.mark.parametrize("flags", range(16))
def test_b03__3_1_disregards_header_flags_except_in_publish(server: Server, flags: int) -> None:
    watcher, publisher = server.watch("will"), server.connect("p")
    client = server.client(version=3)
    client.send(with_flags(wire.connect("c", version=3, clean_start=False, will=wire.will("will")), flags))
    client.expect("CONNACK", reason_code=0)
    client.send(with_flags(wire.subscribe(1, ("t", 2), version=3), flags))
    client.expect("SUBACK", packet_id=1)

    publisher.publish("t", b"1", qos=1)
    client.send(wire.packet(0x40 | flags, wire.two(client.expect("PUBLISH", qos=1).packet_id)))
    publisher.publish("t", b"2", qos=2)
    packet_id = wire.two(client.expect("PUBLISH", qos=2).packet_id)
    client.send(wire.packet(0x50 | flags, packet_id))
    client.expect("PUBREL")
    client.send(wire.packet(0x70 | flags, packet_id))

    client.send(with_flags(wire.unsubscribe(2, "t", version=3), flags))
    client.expect("UNSUBACK", packet_id=2)
    client.send(
        wire.publish("u", b"3", qos=2, packet_id=3, version=3), wire.packet(0x60 | flags, wire.two(3))
    )
    client.expect("PUBREC", packet_id=3)
    client.expect("PUBCOMP", packet_id=3)
    client.send(wire.packet(0xC0 | flags))
    client.expect("PINGRESP")
    client.send(wire.packet(0xE0 | flags))
    client.expect_close()
    watcher.expect_nothing()
    server.connect("c", version=3, clean_start=False).expect_nothing()  # both deliveries are complete


@pytest.mark.parametrize("flags", [0x0A, 0x12, 0x1A, 0x22, 0x03, 0x3B])
def test_b03__3_1_alone_disregards_unused_connect_flags(server: Server, flags: int) -> None:
    """Dart's mqtt_client sends 0x0A, a will QoS without a will."""
    watcher, client = server.watch(), server.client(version=3)
    client.send(wire.connect("phone", version=3, flags=flags))
    client.expect("CONNACK", reason_code=0)
    client.drop()
    watcher.expect_nothing()
    server.expect_refused(wire.connect("phone", version=4, flags=flags), version=4)
    server.expect_refused(wire.connect("phone", flags=flags), codes=MALFORMED)


def test_b03__3_1_keeps_the_flags_of_a_will(server: Server) -> None:
    watcher, will = server.watch(), wire.will("w", b"gone")
    server.expect_refused(wire.connect("c", version=3, will=will, flags=0x1E), version=3)
    client = server.client(version=3)
    client.send(wire.connect("c", version=3, will=will, flags=0x2F))
    client.expect("CONNACK", reason_code=0)
    client.drop()
    watcher.expect("PUBLISH", payload="gone", qos=1, retain=True)


def padded(raw: bytes, width: int) -> bytes:
    """Return the packet with a Remaining Length of at least *width* bytes."""
    return wire.packet(raw[0], raw[2 if raw[1] < 0x80 else 3 :], length_width=width)


@pytest.mark.parametrize("width", [2, 3, 4])
def test_b03__mqtt_3_alone_may_pad_the_length_of_connect(server: Server, width: int) -> None:
    for version in (3, 4):
        client = server.client(version)
        client.send(padded(wire.connect("c", version=version), width), padded(wire.pingreq(), width))
        client.expect("CONNACK", reason_code=0)
        client.expect("PINGRESP")
        client.disconnect()
    server.expect_refused(padded(wire.connect("c"), width), wire.publish("t"), codes=MALFORMED)


class PassesAll(HookBase):
    def on_publish(self, client: ClientInfo, message: Message) -> None:
        """The fast lane parses each packet for such a hook."""


@pytest.mark.parametrize("hooks", [[], [PassesAll()]], ids=["plain", "hooked"])
@pytest.mark.parametrize("retain", [False, True])
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("version", [3, 4])
def test_b03__padded_publishes_leave_in_the_shortest_form(
    serve: Serve, version: int, qos: int, retain: bool, hooks: list[HookBase]
) -> None:
    """The subscribers fail on a padded length. Plain neighbors bring the padded packets to the fast lane."""
    server = serve(hooks=hooks)
    watchers = [server.watch("t", f"watcher-{each}", qos=1, version=each) for each in (4, 5)]
    away = server.connect("away", version=4, clean_start=False)
    away.subscribe("t", qos=1)
    away.disconnect()
    sent = []
    for widths in ([1, 1, 1], [2, 2, 2], [1, 1, 2, 1, 3, 1, 1, 4], [4, 1, 1], [2]):
        for size in (1, 200):
            client = server.connect(f"publisher-{len(sent)}", version)
            payloads = [b"%0*d" % (size, len(sent) + index) for index in range(len(widths))]
            packets = [
                wire.publish(
                    "t", payload, qos=qos, packet_id=number if qos else None, retain=retain, version=4
                )
                for number, payload in enumerate(payloads, 1)
            ]
            client.send(b"".join(map(padded, packets, widths)))
            assert [each.packet_id for each in client.drain()] == list(range(1, qos * len(widths) + 1))
            for watcher in watchers:
                watcher.expect_messages(*payloads)
            assert server.retained("t") == [("t", payloads[-1])] * retain
            sent += payloads
    resumed = server.connect("away", clean_start=False)
    assert [each.payload for each in resumed.drain()] == sent * qos


@pytest.mark.parametrize("version", [3, 4])
def test_b03__padded_acknowledgements_among_plain_ones(server: Server, version: int) -> None:
    client, publisher = server.connect("c", version, clean_start=False), server.connect("p", version)
    client.send(padded(wire.subscribe(1, ("t", 1), version=version), 2))
    client.expect("SUBACK", packet_id=1)
    widths = [1, 1, 2, 1, 1, 3, 4, 1]
    packets = [wire.publish("t", b"x", qos=1, packet_id=index + 1, version=4) for index in range(len(widths))]
    publisher.send(b"".join(packets))
    packet_ids = [wire.two(client.expect("PUBLISH").packet_id) for _ in widths]
    client.send(
        b"".join(padded(b"\x40\2" + each, width) for each, width in zip(packet_ids, widths, strict=True))
    )
    client.disconnect()
    server.connect("c", version, clean_start=False).expect_nothing()


def test_b03__3_1_may_resend_while_connected(server: Server) -> None:
    watcher, client = server.watch(), server.connect("c", version=3)
    for dup in (False, True):
        client.send(wire.publish("t", b"1", qos=1, packet_id=1, dup=dup, version=3))
        client.expect("PUBACK", packet_id=1)
    for dup in (False, True):
        client.send(wire.publish("t", b"2", qos=2, packet_id=2, dup=dup, version=3))
        client.expect("PUBREC", packet_id=2)
    for first in (0x62, 0x6A):
        client.send(wire.pubrel(2, version=3, first=first))
        client.expect("PUBCOMP", packet_id=2)
    watcher.expect_messages(b"1", b"1", b"2")


def test_b03__3_1_credentials_may_be_left_out(serve: Serve) -> None:
    seen = Seen()
    server = serve(hooks=[seen])
    cases = [
        (0xC2, None, None),
        (0x82, None, None),
        (0xC2, "u", None),
        (0xC2, "u", b"\xff\x00"),
        (0x02, None, None),
    ]
    for flags, name, password in cases:
        client = server.client(version=3)
        client.send(wire.connect("c", version=3, flags=flags, user_name=name, password=password))
        client.expect("CONNACK", reason_code=0)
        assert (seen.connects[-1].user_name, seen.connects[-1].password) == (name, password)
        client.disconnect()
    for flags in (0xC2, 0x82):
        server.expect_refused(wire.connect("c", version=4, flags=flags), version=4)
    server.expect_refused(wire.connect("c", version=3, flags=0x02, user_name="u"), version=3)


def test_b03__3_1_strings_may_hold_control_characters(server: Server) -> None:
    server.connect("a\x01\x7f", version=3, user_name="u\x02").expect_nothing()
    server.expect_refused(wire.connect("a\x01", version=4), version=4)


@pytest.mark.parametrize("version", [3, 4])
@pytest.mark.parametrize("qos", [1, 2])
def test_b03__nothing_is_sent_again_while_connected(server: Server, version: int, qos: int) -> None:
    client = server.connect("c", version)
    client.subscribe("t", qos=qos)
    server.connect("p").publish("t", b"x", qos=qos)
    client.expect("PUBLISH", qos=qos, dup=False)
    server.advance(1000, step=10)
    client.expect_nothing()


def test_b03__a_refused_filter_closes_3_1_by_setting(serve: Serve) -> None:
    server = serve(hooks=[Policy(subscribe={"no": 0x87})], refused_filter_3_1="close")
    client = server.connect("c", version=3)
    client.send(wire.subscribe(1, ("no", 1), version=3))
    client.expect_close()
    granted = server.connect("d", version=3)
    granted.subscribe("yes", qos=1)
    granted.expect_nothing()
