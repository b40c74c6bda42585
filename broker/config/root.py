"""Config, which holds every section."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cache
from typing import Any

from broker.config.dedup import Dedup
from broker.config.limits import Capacity, Limits
from broker.config.log import Log
from broker.config.message_log import MessageLog
from broker.config.network import Listen, Tls, Transport, WebSocket
from broker.config.protocol import Protocol
from broker.config.schema import (
    BadSetting,
    Section,
    Setting,
    settings_of,
)
from broker.config.store import Store


@dataclass(frozen=True, slots=True, kw_only=True)
class Config(Section):
    """All settings of one broker."""

    listen: Listen = ("tcp://127.0.0.1:1883",)
    uvloop: bool = False  # the daemon runs on uvloop, which must be installed
    limits: Limits = field(default_factory=Limits)
    capacity: Capacity = field(default_factory=Capacity)
    protocol: Protocol = field(default_factory=Protocol)
    transport: Transport = field(default_factory=Transport)
    tls: Tls = field(default_factory=Tls)
    websocket: WebSocket = field(default_factory=WebSocket)
    store: Store = field(default_factory=Store)
    dedup: Dedup = field(default_factory=Dedup)
    message_log: MessageLog = field(default_factory=MessageLog)
    log: Log = field(default_factory=Log)

    def __post_init__(self) -> None:
        Section.__post_init__(self)
        _check_together(self)


@cache
def sections() -> dict[str, Any]:
    """The sections of a file by name."""
    return {name: kind.type for name, kind in settings_of(Config).items() if issubclass(kind.type, Section)}


@cache
def every_setting() -> dict[str, Setting]:
    """All settings by the key that a file and `--set` use."""
    single = {key: setting for key, setting in settings_of(Config).items() if key not in sections()}
    inner = (setting for section in sections().values() for setting in settings_of(section).values())
    return single | {setting.key: setting for setting in inner}


def _check_together(config: Config) -> None:
    """What one value alone cannot tell. Raises BadSetting."""
    encrypted = any(url.startswith(("tls:", "wss:")) for url in config.listen)
    if encrypted and not config.tls.certificate:
        raise BadSetting("listen", config.listen, "without tls:// and wss://, or tls.certificate must be set")
    if config.tls.client_certificates != "none" and not config.tls.client_ca:
        value = config.tls.client_certificates
        raise BadSetting("tls.client_certificates", value, '"none", or tls.client_ca must be set')
    served = config.protocol
    if not (served.mqtt_3_1 or served.mqtt_3_1_1 or served.mqtt_5):
        raise BadSetting("protocol.mqtt_5", False, "true, or mqtt_3_1_1 or mqtt_3_1: no version is served")
