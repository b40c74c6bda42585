"""The format of the log's records, and of the batches of QoS 0 messages.

Format 1 is a version byte followed by entries. Format 2 has an *index* between the two, from which a node
learns which entries concern it without looking at the others. The index consists of:

1. `INDEX_HEADER`.
2. 32-bit numbers: the offset of each entry from the first, and the end of the last; the numbers of the
   entries with the flag KEEP; for each choice of a member of a shared subscription, the number of the entry;
   and for each such choice, the number of the member.
3. Text, separated by NUL: the topic of each entry, then the filter and the ID of each member.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate, chain
from struct import Struct, pack, unpack_from
from typing import NamedTuple

from broker.cluster.entries import FLAGS_OFFSET, KEEP, Addressee, entry_end, members_of, topic_of
from broker.cluster.errors import ClusterError

PLAIN = b"\x01"
INDEXED = b"\x02"
EMPTY_BATCH = PLAIN  # its sequence proves where the log ends, which no read can
INDEX_HEADER = Struct(">IIII")  # the counts of entries, of entries to retain and of choices; bytes of text
MIN_INDEXED_ENTRIES = 4

MemberKey = tuple[str, str]  # a `$share/` filter and a member ID
Choice = tuple[int, Addressee]  # with the number of the entry


class Index(NamedTuple):
    start: int  # of the first entry
    offsets: Sequence[int]  # from `start`
    topics: list[str]
    kept: Sequence[int]
    chosen_entries: Sequence[int]
    chosen_members: Sequence[int]
    members: list[MemberKey]


def encode_batch(entries: list[bytes], topics: list[str], choices: list[Choice], max_bytes: int) -> bytes:
    """Return a batch, with an index if that is worthwhile and fits *max_bytes*."""
    if len(entries) >= MIN_INDEXED_ENTRIES:
        offsets = list(accumulate(map(len, entries), initial=0))
        kept = [number for number, entry in enumerate(entries) if entry[FLAGS_OFFSET] & KEEP]
        chosen_entries, chosen_members, members = _number_members(choices)
        numbers = [*offsets, *kept, *chosen_entries, *chosen_members]
        text = "\0".join(chain(topics, *members)).encode()
        header = INDEX_HEADER.pack(len(entries), len(kept), len(choices), len(text))
        index = b"".join((INDEXED, header, pack(f">{len(numbers)}I", *numbers), text))
        if len(index) + offsets[-1] <= max_bytes:
            return b"".join((index, *entries))
    return b"".join((PLAIN, *entries))


def read_index(data: bytes) -> Index:
    """Return the index of a batch, or build one if it has none."""
    if not data.startswith(INDEXED):
        return _build_index(data)
    count, kept_count, choice_count, text_bytes = INDEX_HEADER.unpack_from(data, len(INDEXED))
    kept_start = count + 1
    entries_start = kept_start + kept_count
    members_start = entries_start + choice_count
    numbers_at = len(INDEXED) + INDEX_HEADER.size
    numbers = unpack_from(f">{members_start + choice_count}I", data, numbers_at)
    text_at = numbers_at + 4 * len(numbers)
    names = data[text_at : text_at + text_bytes].decode().split("\0")
    return Index(
        text_at + text_bytes,
        numbers[:kept_start],
        names[:count],
        numbers[kept_start:entries_start],
        numbers[entries_start:members_start],
        numbers[members_start:],
        list(zip(names[count::2], names[count + 1 :: 2], strict=True)),
    )


def kept_entries(data: bytes, index: Index) -> list[tuple[str, bytes]]:
    """Return the entries that change a retained message, each with its topic."""
    start, offsets, topics = index[:3]
    return [(topics[each], data[start + offsets[each] : start + offsets[each + 1]]) for each in index.kept]


def _build_index(data: bytes) -> Index:
    if not data.startswith(PLAIN):
        raise ClusterError("a batch of messages in NATS has an unknown format; upgrade this node")
    offsets = [len(PLAIN)]
    topics: list[str] = []
    kept = []
    choices: list[Choice] = []
    while (start := offsets[-1]) < len(data):
        number = len(topics)
        offsets.append(entry_end(data, start))
        topics.append(topic_of(data, start))
        if data[start + FLAGS_OFFSET] & KEEP:
            kept.append(number)
        for addressee in members_of(data, start):
            choices.append((number, addressee))
    return Index(0, offsets, topics, kept, *_number_members(choices))


def _number_members(choices: Iterable[Choice]) -> tuple[list[int], list[int], list[MemberKey]]:
    """Return the last three fields of an Index."""
    numbers: dict[Addressee, int] = {}
    chosen_entries = []
    chosen_members = []
    for entry_number, addressee in choices:
        chosen_entries.append(entry_number)
        chosen_members.append(numbers.setdefault(addressee, len(numbers)))
    return chosen_entries, chosen_members, [addressee[:2] for addressee in numbers]
