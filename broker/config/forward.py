"""The [[forwards]] tables."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, ClassVar, Literal

from broker.config.destinations import DESTINATIONS, KINDS, DestinationKind, find_kinds
from broker.config.schema import (
    HIDDEN,
    BadSetting,
    Between,
    Document,
    FilePath,
    Like,
    Pairs,
    Resolver,
    Section,
    Timeout,
    settings_of,
)
from broker.config.urls import SECRET, WRITTEN_PASSWORD, resolve_sqlite

HEADER_NAME = r"[\w!#$%&'*+.^`|~-]+"
OWN_HEADERS = ("content-length", "idempotency-key", "transfer-encoding")
SECRET_OPTION = re.compile(r"password|passphrase|secret|key\.pem|oauthbearer\.config")
COLUMN_TYPES = ("number", "integer", "text", "boolean", "time", "date", "json", "bytes")
HANDLER_PREFIX = "forward."  # followed by the forward's name
OWN_CODE = 'use `routers` (see "Your own code" in docs/operations/forwards.md)'


class Unstated(str):
    """A default that the operator should choose consciously."""

    __slots__ = ()


UNSTATED_OVERFLOW: Any = Unstated("reject")


def resolve_destination(url: str, folder: str) -> str:
    """Make the path of a SQLite file relative to *folder*. Raise ValueError."""
    url = url.strip()
    if not url.lower().startswith("sqlite:"):
        if url == SECRET or (find_kinds(url) and re.fullmatch(r"[^:]+://[^\0-\x20]+", url)):
            return url
        if url.lower().startswith("influx"):
            raise ValueError(
                'the write URL, such as http://localhost:8086/write?db=home, with format = "influx"'
            )
        raise ValueError(f"{DESTINATIONS} without spaces; for another destination, {OWN_CODE}")
    return resolve_sqlite(url, folder)


def _flatten_options(options: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """TOML reads `sasl.username` without quotes as a table inside the table. Raise BadSetting."""
    for name, value in options.items():
        if isinstance(value, Mapping):
            yield from _flatten_options(value, f"{prefix}{name}.")
        elif isinstance(value, str | int | float):
            yield f"{prefix}{name}", value
        else:
            raise BadSetting("forwards.options", HIDDEN, "a table of strings, numbers and booleans")


@dataclass(frozen=True, kw_only=True, eq=False, repr=False)
class Forward(Section):
    """Messages to send to another system. See [forwards.md](../operations/forwards.md)."""

    NAME: ClassVar[str] = "forwards"

    name: Annotated[
        str, Like("[A-Za-z0-9_.-]{1,64}", "1 to 64 letters, digits, dots, underscores or hyphens")
    ]
    """Identifies the forward and its stored backlog."""
    topic: str
    """A Topic Filter, in which `{name}` matches one level and `{name:path}` all that remain."""
    exclude: tuple[str, ...] = ()
    """Topic Filters for the topics to leave out."""
    to: Annotated[str, Resolver(resolve_destination)] = field(repr=False)
    """A `postgresql://`, `mysql://`, `mariadb://` or `sqlite:///` URL (with the `sql` extra), an `https://`
    or `http://` URL (with the `webhook` extra), or `kafka://host1:9092,host2:9092/topic` (with the `kafka`
    extra)."""
    format: Literal["json", "influx"] = "json"
    """Whether an HTTP URL is a webhook, or the write URL of InfluxDB."""
    table: str = ""
    """The database's table, or `schema.table`. It is created if it is missing."""
    columns: Mapping[str, str] = field(default_factory=Pairs)
    """The source of each column, such as `{level}` or `$.field`. Empty stores the time, topic, sender and
    payload."""
    measurement: str = ""
    """InfluxDB's measurement. Empty uses `name`."""
    tags: Mapping[str, str] = field(default_factory=Pairs)
    """The source of each tag in InfluxDB. Each point also has the tag `topic`."""
    fields: Mapping[str, str] = field(default_factory=Pairs)
    """The source of each field in InfluxDB. Empty writes every number in the payload."""
    time: str = "received_at"
    """The source of a point's time in InfluxDB."""
    types: Mapping[str, str] = field(default_factory=Pairs)
    """The types of some columns or fields: `number`, `integer`, `text` or `boolean`. A column can also be
    `time`, `date`, `json` or `bytes`."""
    unfit: Literal["dead_letter", "null"] = "dead_letter"
    """Whether a value that does not fit a field or nullable column makes a dead letter, or a counted NULL."""
    missing: Literal["dead_letter", "skip"] = "dead_letter"
    """Whether a message that has none of the `$.` fields makes a dead letter, or is skipped and counted."""
    time_zone: str = ""
    """The zone of dates, and of times without an offset, such as `Europe/Berlin` or `+01:00`. If empty,
    dates are in UTC, and a time without an offset makes a dead letter."""
    body: Mapping[str, Any] = field(default_factory=Document, repr=False)
    """The webhook's JSON body, such as `{ text = "{machine} reports {$.code}" }`. Empty sends the whole
    message."""
    on_302: Literal["auto", "done", "retry"] = "auto"
    """What a webhook's 302 or 303 means: `done` as from Google Apps Script, or `retry` as from a login page.
    `auto` retries only if the webhook has ever accepted a message."""
    headers: Mapping[str, str] = field(default_factory=Pairs, repr=False)
    """HTTP headers for the webhook or InfluxDB."""
    options: Mapping[str, Any] = field(default_factory=Document, repr=False)
    """Settings of librdkafka for [Kafka](../operations/kafka.md), such as
    `{ "compression.type" = "zstd" }`."""
    secret_file: FilePath = ""
    """File whose text replaces `{secret}` in `to`, `headers`, `body` and `options`."""
    secret_variable: str = ""
    """Environment variable to use instead of that file."""
    ca: FilePath = ""
    """PEM file or folder with the authorities to trust for HTTPS or Kafka. Empty uses the system's."""
    concurrency: Annotated[int, Between(1, 1000)] = 8
    """HTTP requests that run at once. Each topic stays in order."""
    timeout: Timeout = 30
    """Longest wait for a connection, a lock or an answer. In PostgreSQL, for a whole transaction."""
    overflow: Literal["reject", "drop_oldest"] = UNSTATED_OVERFLOW
    """Whether a full backlog refuses publishers, or drops its oldest messages."""

    @property
    def written_secrets(self) -> list[str]:
        """The values that seem to hold a secret themselves."""
        values = [value for name, value in self.headers.items() if re.search("(?i)auth|key|token", name)]
        values += (str(value) for name, value in self.options.items() if SECRET_OPTION.search(name))
        has_influx_password = self.format == "influx" and re.search("[?&]p=", self.to)
        if has_influx_password or WRITTEN_PASSWORD.search(self.to):
            values.append(self.to)
        return [value for value in values if SECRET not in value]

    def validate(self) -> None:
        if self.secret_file and self.secret_variable:
            raise BadSetting("forwards.secret_variable", self.secret_variable, "empty beside secret_file")
        object.__setattr__(self, "options", Document(_flatten_options(self.options)))
        values = (self.to, self.body, *self.headers.values(), *self.options.values())
        uses_secret = any(SECRET in str(value) for value in values)
        if uses_secret and not (self.secret_file or self.secret_variable):
            raise BadSetting("forwards.secret_file", "", f"set, or else secret_variable, to use {SECRET}")
        for key in ("secret_file", "secret_variable"):
            if getattr(self, key) and not uses_secret:
                raise BadSetting(
                    f"forwards.{key}",
                    HIDDEN,
                    f"empty unless `to`, a header, an option or `body` has {SECRET}",
                )
        for name in self.headers:
            if not re.fullmatch(HEADER_NAME, name, re.ASCII) or name.lower() in OWN_HEADERS:
                allowed = f"valid header names, other than {', '.join(OWN_HEADERS)}"
                raise BadSetting("forwards.headers", HIDDEN, allowed)
        for column, name in self.types.items():
            if name not in COLUMN_TYPES:
                raise BadSetting("forwards.types", Pairs({column: name}), f"one of {', '.join(COLUMN_TYPES)}")
        if self.to != SECRET:
            self.validate_for(self.to)

    def validate_for(self, url: str) -> DestinationKind:
        """Return the kind of a resolved *url*. Raise BadSetting for a setting that does not suit it."""
        kinds = find_kinds(url)
        kind = next((each for each in kinds if each.format == self.format), kinds[0])
        for key, setting in settings_of(Forward).items():
            value = getattr(self, key)
            owners = [each.noun for each in KINDS if key in each.settings]
            if owners and key not in kind.settings and value != setting.default:
                state = "left out" if setting.default else "empty"
                raise setting.error(value, f"{state} for {kind.noun}; it applies to {' or '.join(owners)}")
        if "table" in kind.settings and not re.fullmatch(r"([^.\0]+\.)?[^.\0]+", self.table):
            raise BadSetting("forwards.table", self.table, 'a name such as "states" or "plant.states"')
        return kind
