"""Broker settings: their definitions, and loading them."""

from broker.config.dedup import Dedup
from broker.config.limits import Capacity, Limits
from broker.config.loading import CONFIG_VARIABLE, PREFIX, Given, load
from broker.config.log import Format, Level, Log
from broker.config.message_log import MessageLog
from broker.config.network import Listen, Origins, Tls, Transport, WebSocket
from broker.config.protocol import Prefixes, Protocol, Template
from broker.config.root import Config, every_setting, sections
from broker.config.schema import (
    BYTES,
    DAY,
    MIB,
    NOUNS,
    SECONDS,
    SWITCH,
    BadSetting,
    Between,
    Count,
    Interval,
    Like,
    Positive,
    PositiveUInt16,
    Section,
    Setting,
    Size,
    Timeout,
    UInt16,
    UInt32,
    settings_of,
    shown,
)
from broker.config.store import FilterLevels, Store
from broker.errors import ConfigError

VERSION = "0.1.0"

__all__ = [
    "BYTES",
    "CONFIG_VARIABLE",
    "DAY",
    "MIB",
    "NOUNS",
    "PREFIX",
    "SECONDS",
    "SWITCH",
    "VERSION",
    "BadSetting",
    "Between",
    "Capacity",
    "Config",
    "ConfigError",
    "Count",
    "Dedup",
    "FilterLevels",
    "Format",
    "Given",
    "Interval",
    "Level",
    "Like",
    "Limits",
    "Listen",
    "Log",
    "MessageLog",
    "Origins",
    "Positive",
    "PositiveUInt16",
    "Prefixes",
    "Protocol",
    "Section",
    "Setting",
    "Size",
    "Store",
    "Template",
    "Timeout",
    "Tls",
    "Transport",
    "UInt16",
    "UInt32",
    "WebSocket",
    "every_setting",
    "load",
    "sections",
    "settings_of",
    "shown",
]
