"""Add up the payloads of encoded PUBLISH packets, for the counters of `$SYS/broker/publish/bytes/`."""

from __future__ import annotations

from broker.packet.wire import read_varint


def payload_bytes(packets: bytes, is_v5: bool) -> int:
    """Return the total size of the payloads in *packets*, which are complete and valid."""
    total = 0
    end = 0
    size = len(packets)
    while end < size:
        packet_id_bytes = 2 if packets[end] & 0x06 else 0
        length = packets[end + 1]
        start = end + 2
        if length > 0x7F:
            length, start = read_varint(packets, end + 1)
        end = start + length
        start += 2 + (packets[start] << 8 | packets[start + 1]) + packet_id_bytes
        if is_v5:
            length, start = read_varint(packets, start)
            start += length
        total += end - start
    return total
