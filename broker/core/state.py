"""Core: the objects shared by all parts of one broker."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from broker.config import Config
from broker.core.rate_limits import RateLimiter, TakeoverLimiter
from broker.core.router import Router
from broker.drop_log import DropLog
from broker.hook.hooks import Hooks
from broker.log_limiter import LogLimiter
from broker.mqtt.client import Client
from broker.packet.message import Message
from broker.session.flow_control import FlowControl
from broker.session.locks import ClientIdLocks
from broker.session.manager import SessionManager
from broker.stats import Stats
from broker.store.budget import ByteBudget
from broker.store.journal import Journal
from broker.store.notes import NoteStore
from broker.store.retained import MemoryRetainedStore
from broker.topic.tree import SubscriptionTree


@dataclass(frozen=True, slots=True, kw_only=True)
class Core:
    """One broker's shared things. *clients* has every connected client by ClientID."""

    config: Config
    clock: Callable[[], float]  # seconds, monotonic
    hooks: Hooks
    stats: Stats
    budget: ByteBudget
    journal: Journal
    tree: SubscriptionTree[Any]
    retained: MemoryRetainedStore
    notes: NoteStore
    router: Router
    sessions: SessionManager
    flow: FlowControl
    drop_log: DropLog
    refusal_log: LogLimiter  # for connections that end before CONNACK 0x00
    turns: ClientIdLocks
    clients: dict[str, Client]
    users: Counter[str]  # connected clients by User Name
    connect_rate: RateLimiter
    takeovers: TakeoverLimiter
    leaving: set[asyncio.Task[None]]  # what sees to the sessions of connections that are gone
    dropped: Callable[[str, Message | None, str], None]
    sys_messages: Callable[[str], Iterator[Message]]  # filter -> what `$SYS` says now
