"""The [message_log] section."""

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from broker.config.schema import BYTES, MIB, SECONDS, Count, FilePath, Like, Positive, Section, Size, Timeout


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class MessageLog(Section):
    """Writes accepted messages and delivery events to files.
    See [message-log.md](../analytics/message-log.md)."""

    NAME: ClassVar[str] = "message_log"
    path: FilePath = ""
    """Folder of the log. Empty disables the log. It grows until you set `message_log.retention_seconds` or
    `message_log.retention_bytes`."""
    node: Annotated[str, Like("[A-Za-z0-9_-]{1,64}", "1 to 64 letters, digits, underscores or hyphens")] = (
        "broker"
    )
    """Name of this broker in file names. Brokers that share a folder need different names."""
    fsync: Literal["auto", "ack", "interval", "none"] = "auto"
    """When records are synced to disk. `auto` and `ack` sync a message before its PUBACK or PUBREC. While the
    log cannot be written, `auto` lets traffic go on, and `ack` refuses QoS 1 and 2. `interval` syncs every
    `fsync_interval`, and `none` when a segment closes."""
    fsync_interval: Timeout = 0.2
    """Time between syncs for records that no acknowledgement waits for. A power loss can lose that much."""
    compress: bool = True
    """Compress closed segments with gzip."""
    segment_bytes: Size = 64 * MIB
    """Close a segment when it reaches this size."""
    segment_seconds: Timeout = 60.0
    """Close a segment after this time. Segments also close at the end of each hour."""
    overflow: Literal["drop", "block"] = "drop"
    """What happens when the write queue is full, to a message that does not wait for a sync: drop it and
    count it in a gap marker, or stop reading from its publisher."""
    maximum_records: Positive = 100_000
    """Maximum number of records in the write queue."""
    maximum_bytes: Size = 64 * MIB
    """Maximum size of the write queue."""
    topics: tuple[str, ...] = ("#",)
    """Topic filters to log. `#` alone logs everything, including `$` topics."""
    topics_out: tuple[str, ...] = ()
    """Topic filters to exclude from the log."""
    max_payload: Annotated[Count, BYTES] = 0
    """Truncate logged payloads to this size. 0 keeps them whole."""
    also: tuple[Literal["wills", "program", "sys"], ...] = ()
    """List `sys` to log `$SYS` messages too. Wills and the program's messages are always logged."""
    deliveries: Literal["none", "dropped", "acked", "all"] = "dropped"
    """Delivery events to log. `dropped` logs drops, `acked` adds acknowledgements, and `all` adds sends."""
    sample: Positive = 1
    """With `acked` or `all`, log all events only for messages whose offset is a multiple of this number."""
    retention_seconds: Annotated[Count, SECONDS] = 0
    """Delete closed segments this long after their hour, once consumers have read them. 0 keeps them
    forever."""
    retention_bytes: Annotated[Count, BYTES] = 0
    """Delete the oldest closed segments above this total size, once consumers have read them. 0 means no
    limit."""
    retention_hard: Annotated[Count, SECONDS] = 0
    """Delete segments after this time even if a consumer has not read them. 0 waits for consumers forever."""
