"""The [message_log] section."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from broker.config.schema import (
    MIB,
    Count,
    Like,
    Positive,
    Section,
    Timeout,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MessageLog(Section):
    """Every message, and what became of it, as files that others read (docs/message-log.md)."""

    NAME: ClassVar[str] = "message_log"
    path: str = ""  # a folder; empty: no log
    node: Annotated[str, Like("[A-Za-z0-9_-]{1,64}", "1 to 64 of A-Z a-z 0-9 _ -")] = "broker"
    fsync: Literal["none", "interval", "ack"] = "interval"  # ack: PUBACK and PUBREC wait for it
    fsync_interval: Timeout = 0.2  # seconds
    compress: bool = True  # segments, when they are closed
    segment_bytes: Positive = 64 * MIB
    segment_seconds: Timeout = 60.0
    overflow: Literal["drop", "block"] = "drop"  # when this many records or bytes wait for the disk:
    maximum_records: Positive = 100_000
    maximum_bytes: Positive = 64 * MIB
    topics: tuple[str, ...] = ("#",)  # filters of what is logged; # alone: all there is
    topics_out: tuple[str, ...] = ()  # and of what of that is not
    max_payload: Count = 0  # bytes kept of a payload; 0: all
    also: Annotated[tuple[str, ...], Like("wills|program|sys", "words: wills, program, sys")] = ()
    deliveries: Literal["none", "dropped", "acked", "all"] = "dropped"  # events of single messages
    sample: Positive = 1  # of acked and all: those of every message whose offset this divides
    retention_seconds: Count = 0  # 0: for ever
    retention_bytes: Count = 0  # of closed segments; 0: no limit
    retention_hard: Count = 0  # seconds, after which not even a consumer is waited for; 0: for ever
