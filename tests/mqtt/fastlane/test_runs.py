"""Packets as bytes against packets one by one."""

from __future__ import annotations

from itertools import takewhile

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from broker.mqtt.fastlane.properties import expand_topic_aliases
from broker.mqtt.fastlane.runs import (
    MAX_FAST_LANE_PACKET_BYTES,
    MIN_VIEW_BYTES,
    MixedRun,
    UniformRun,
    convert_publishes,
    count_uniform,
    puback_table,
    slice_or_view,
)
from broker.packet.codec import encode
from broker.packet.enums import Version
from broker.packet.packets import Puback, Publish
from broker.packet.raw import packet_bounds
from broker.packet.reader import PacketReader

V3, V5 = Version.MQTT_3_1_1, Version.MQTT_5
PROPERTIES = ({}, {"content_type": "x"}, {"message_expiry_interval": 7, "user_property": [("k", "v")]})

topics = st.sampled_from(("a", "a/b", "é", "x" * 130))
payloads = st.binary(max_size=200)
packet_ids = st.integers(1, 65535)


def decoded(data: bytes, version: Version) -> list[Publish]:
    reader = PacketReader(from_client=False)
    reader.version = version
    found = [packet for packet in reader.feed(data) if isinstance(packet, Publish)]
    assert reader.error is None and not reader.partial
    return found


def version(is_v5: bool) -> Version:
    return V5 if is_v5 else V3


@given(
    st.lists(st.tuples(topics, payloads, packet_ids, st.sampled_from(PROPERTIES)), min_size=1, max_size=8),
    *(st.booleans(), st.booleans(), st.sampled_from(((0, 0), (1, 0), (1, 1), (2, 0), (2, 1), (2, 2)))),
)
def test_converting_packets_equals_decoding_and_reencoding(
    messages: list[tuple[str, bytes, int, dict[str, object]]],
    is_v5: bool,
    to_five: bool,
    qos: tuple[int, int],
) -> None:
    sent = [
        Publish(
            topic, payload, qos[0], packet_id=number if qos[0] else 0, properties=properties if is_v5 else {}
        )
        for topic, payload, number, properties in messages
    ]
    raw = b"".join(encode(packet, version(is_v5)) for packet in sent)
    for packet in sent:
        packet.qos = qos[1]
        packet.packet_id = packet.packet_id if qos[1] else 0
        packet.properties = packet.properties if to_five else {}
    wanted = b"".join(encode(packet, version(to_five)) for packet in sent)
    assert convert_publishes(raw, is_v5, qos[0], to_five, qos[1]) == wanted


@given(
    st.lists(st.tuples(topics, payloads), min_size=1, max_size=8), st.booleans(), st.booleans(),
    st.integers(1, 65535 - 8),
)  # fmt: skip
def test_renumbered_stretch_keeps_its_topics_and_payloads(
    messages: list[tuple[str, bytes]], is_v5: bool, to_five: bool, first: int
) -> None:
    heads, tails = [], []
    for topic, payload in messages:
        raw = encode(Publish(topic, payload, 1, packet_id=0x4141), version(is_v5))
        at = raw.index(topic.encode()) + len(topic.encode())
        heads.append(raw[:at])
        tails.append(raw[at + 2 :])
    stretch = MixedRun(heads, tails, is_v5, "p")
    found = decoded(stretch.with_packet_ids(to_five, first), version(to_five))
    assert [(packet.topic_name, packet.payload) for packet in found] == messages
    assert [packet.packet_id for packet in found] == list(range(first, first + len(messages)))
    assert all(packet.qos == 1 for packet in found)
    plain = decoded(stretch.as_qos0(to_five), version(to_five))
    assert [(packet.topic_name, packet.payload, packet.qos) for packet in plain] == [
        (*message, 0) for message in messages
    ]


@given(st.lists(packet_ids, min_size=1, max_size=40), st.booleans(), st.booleans(), st.integers(1, 60_000))
def test_renumbered_run_keeps_its_payloads(
    identifiers: list[int], is_v5: bool, to_five: bool, first: int
) -> None:
    packets = [
        encode(Publish("t", b"%5d" % number, 1, packet_id=number), version(is_v5)) for number in identifiers
    ]
    run = UniformRun(b"".join(packets), len(packets[0]), packets[0].index(b"t") + 1, is_v5, "p")
    assert run.count == len(packets)
    assert run.encode_pubacks() == b"".join(encode(Puback(number), V3) for number in identifiers)
    found = decoded(run.with_packet_ids(to_five, first), version(to_five))
    assert [packet.packet_id for packet in found] == list(range(first, first + len(packets)))
    assert [packet.payload for packet in found] == [b"%5d" % number for number in identifiers]
    assert [packet.qos for packet in decoded(run.as_qos0(to_five), version(to_five))] == [0] * run.count


@pytest.mark.parametrize(("identifiers", "right"), [((1, 256, 513), True), ((1, 0, 2), False), ((0,), False)])
def test_run_with_packet_identifier_0_is_not_acknowledged(identifiers: tuple[int, ...], right: bool) -> None:
    packets = [b"\x32\x06\0\1t" + number.to_bytes(2, "big") + b"x" for number in identifiers]
    assert bool(UniformRun(b"".join(packets), 8, 5, False, "p").encode_pubacks()) is right


@given(st.lists(st.sampled_from((b"abcd", b"abce", b"xbcd", b"abc")), max_size=600), st.integers(1, 4))
def test_count_uniform_never_overcounts(packets: list[bytes], length: int) -> None:
    data = b"".join(packets)
    beginning = b"abcd"[:length]
    pieces = [data[at : at + 4] for at in range(0, len(data) - 3, 4)]
    there = len(list(takewhile(lambda piece: piece.startswith(beginning), pieces)))
    found = count_uniform(data, 0, 4, beginning)
    assert found <= there
    assert found == there or found in (16, 256)


@pytest.mark.parametrize("count", [1, 15, 16, 17, 63, 64, 65, 255, 256, 257, 3000])
def test_every_message_of_a_long_run_is_counted(count: int) -> None:
    assert count_uniform(b"-" + b"abcd" * count + b"ab", 1, 4, b"abc") == count
    if count > 256:
        assert count_uniform(b"abcd" * count + b"xxxx", 0, 4, b"abc") == 256


def test_puback_table_is_indexed_by_packet_identifier() -> None:
    table = puback_table()
    assert len(table) == 4 * 65536
    for number in (1, 2, 255, 256, 65535):
        assert table[4 * number : 4 * number + 4] == encode(Puback(number), V3)


def test_alias_expansion_per_call_is_bounded() -> None:
    """A thousand bytes must not become a million."""
    data = b"\x30\x08\0\0\x03\x23\0\1xy" * 1000
    packets, end = expand_topic_aliases(data, {1: "n" * 4000}, lambda raw: (1, b"\0"))
    assert 0 < end < len(data)
    assert len(packets) < 2 * len(data) + MAX_FAST_LANE_PACKET_BYTES + 4100
    again, _ = expand_topic_aliases(data[end:], {1: "n" * 4000}, lambda raw: (1, b"\0"))
    assert again == packets


@pytest.mark.parametrize(
    ("data", "found"),
    [
        (b"", (0, 0)),
        (b"\x30", (0, 0)),
        (b"\x30\5", (2, 7)),
        (b"\x30\x80", (0, 0)),
        (b"\x30\x80\0", (0, 0)),
        (b"\x30\x80\1", (3, 131)),
        (b"\x30\xff\x7f", (3, 3 + 16_383)),
        (b"\x30\x80\x80\1", (0, 0)),
    ],
)
def test_packet_bounds_are_found_at_any_offset(data: bytes, found: tuple[int, int]) -> None:
    assert packet_bounds(data, 0) == found
    start, end = packet_bounds(b"--" + data, 2)
    assert (start, end) == (found[0] + 2 if found[1] else 0, found[1] + 2 if found[1] else 0)


@example(0, MIN_VIEW_BYTES + 1, 3 * MIN_VIEW_BYTES)  # much, and not the most of it
@example(MIN_VIEW_BYTES, 0, MIN_VIEW_BYTES)  # most of it, and not much
@given(
    st.integers(0, 3 * MIN_VIEW_BYTES), st.integers(0, 3 * MIN_VIEW_BYTES), st.integers(0, 3 * MIN_VIEW_BYTES)
)
def test_memoryview_is_used_only_for_most_of_a_large_buffer(size: int, begin: int, end: int) -> None:
    begin, end, size = sorted((size, begin, end))
    data = bytes(size)
    found = slice_or_view(data, begin, end)
    assert bytes(found) == data[begin:end]
    assert isinstance(found, bytes) or (len(found) > MIN_VIEW_BYTES and 2 * len(found) > size)
    assert isinstance(found, memoryview) or not size // 2 < len(found) > MIN_VIEW_BYTES
