"""The rules that both shells share, without a socket."""

import pytest

from broker.errors import PacketTooLarge
from broker.outgoing.mqtt import ConnectRefused
from broker.outgoing.mqtt.protocol import Answer, ClientProtocol
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Connack, Connect, Disconnect, Puback, Pubcomp, Publish, Pubrec, Pubrel


def wire(*packets):
    return b"".join(encode(packet, Version.MQTT_5) for packet in packets)


def accepted(**properties):
    written = []
    protocol = ClientProtocol(Connect("c", Version.MQTT_5, keep_alive=60), False, written.append)
    assert protocol.receive(wire(Connack(properties=properties))) == [protocol.connack]
    return protocol, written


def test_connack_sets_the_limits_and_keep_alive():
    protocol, written = accepted(server_keep_alive=5, maximum_packet_size=20)
    assert protocol.keep_alive == 5
    with pytest.raises(PacketTooLarge):
        protocol.request(Publish("t", bytes(20), 1), "waiter")
    assert not written and not protocol.waiters


def test_an_mqtt_3_refusal_gets_its_reason_code():
    protocol = ClientProtocol(Connect("c", Version.MQTT_5), False, [].append)
    assert protocol.receive(b"\x20\x02\x00\x01") == []
    assert isinstance(protocol.ending, ConnectRefused) and protocol.ending.reason_code == 0x84


def test_a_qos_2_request_is_released_and_answered_once():
    protocol, written = accepted()
    protocol.request(Publish("t", b"", 2), "waiter")
    assert protocol.receive(wire(Pubrec(1))) == [] and written[-1] == wire(Pubrel(1))
    assert protocol.receive(wire(Pubcomp(1), Pubcomp(1))) == [Answer("waiter", Pubcomp(1)), Pubcomp(1)]


@pytest.mark.parametrize(
    ("last", "reason_code"), [(wire(Disconnect(0x8B)), 0x8B), (wire(Connack()), None), (b"\x00\x00", None)]
)
def test_packets_before_the_end_count_and_later_ones_do_not(last, reason_code):
    protocol, _ = accepted()
    assert protocol.receive(wire(Puback(7)) + last + wire(Puback(8))) == [Puback(7)]
    assert protocol.ending.reason_code == reason_code
    assert protocol.receive(wire(Puback(9))) == []
