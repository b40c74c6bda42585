"""Formats log lines directly from the PUBLISH packets that the fast lane has forwarded."""

from __future__ import annotations

from binascii import b2a_base64, crc32
from json.encoder import encode_basestring_ascii as quoted
from typing import Any

from broker.message_log.line import FLAGS, properties_text
from broker.packet.properties import Place, read_properties
from broker.runtime.bounded import BoundedCache

MAX_CACHED_TEXTS = 10_000  # for topics, and as many for property blocks
MAX_CACHED_TOPIC_BYTES = 256
PUBLISH = 0x30


class RunFormatter:
    """Formats runs of packets. Payloads are cut to *most* bytes, unless that is 0.

    The record of a run is (at, count, is_v5, publisher, packets, None, None, None, weight). Packets of other
    types may lie between the PUBLISH packets.
    """

    def __init__(self, most: int = 0) -> None:
        self._most = most
        self._topics = BoundedCache[bytes, str](MAX_CACHED_TEXTS, MAX_CACHED_TOPIC_BYTES)
        self._blocks = BoundedCache[bytes, str](MAX_CACHED_TEXTS)

    def lines(self, offset: int, record: tuple[Any, ...]) -> list[bytes]:
        """Return the lines of a run, numbered from *offset*. Parsing inline is faster than the codec."""
        at, _, is_v5, publisher, data = record[:5]
        lines: list[bytes] = []
        begin = f',"ts":{at},"t":'
        before = f'{publisher.before},"p":"'
        topics = self._topics
        end = 0
        while end < len(data):
            first = data[end]
            length = data[end + 1]
            start = end + 2
            if length > 0x7F:
                length = length & 0x7F | data[start] << 7
                start += 1
            end = start + length
            if first & 0xF0 != PUBLISH:
                continue
            topic_end = start + 2 + (data[start] << 8 | data[start + 1])
            topic = data[start + 2 : topic_end]
            payload_at = topic_end + 2 if first & 0x06 else topic_end
            text = topics.get(topic) or self._topic(topic)
            rest = publisher.after
            if is_v5:
                block_at = payload_at
                payload_at += 1 + data[block_at]
                if payload_at > block_at + 1:
                    rest += self._properties(data[block_at:payload_at])
            payload = data[payload_at:end]
            if self._most and len(payload) > self._most:
                rest = f',"ps":{len(payload)}{rest}'
                payload = payload[: self._most]
            body = (
                f'{{"o":{offset}{begin}{text}{FLAGS_OF[first & 15]}{before}'
                f'{b2a_base64(payload, newline=False).decode("ascii")}"{rest}'
            ).encode("ascii")
            lines.append(b'%b,"k":"%08x"}\n' % (body, crc32(body)))
            offset += 1
        return lines

    def _topic(self, topic: bytes) -> str:
        return self._topics.store(topic, quoted(topic.decode()))

    def _properties(self, block: bytes) -> str:
        text = self._blocks.get(block)
        if text is None:
            text = properties_text(read_properties(block, 0, len(block), Place.PUBLISH, strict=False)[0])
            self._blocks.store(block, text)
        return text


# FLAGS, indexed by the low four bits of a packet's first byte.
FLAGS_OF = tuple(FLAGS[(bits >> 1 & 3) << 2 | (bits & 1) << 1 | bits >> 3] for bits in range(16))
