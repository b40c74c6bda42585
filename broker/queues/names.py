"""Parse queue names, `$queue/` and `$stream/` filters, and start positions."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from broker.config.queues import QUEUE_NAME, QUEUE_NAME_RULE, describe_prefixed_name
from broker.errors import (
    MqttError,
    QuotaExceeded,
    ReasonCode,
    TopicFilterInvalid,
    TopicNameInvalid,
    WildcardSubscriptionsNotSupported,
)
from broker.packet.packets import Properties
from broker.queues.handlers.names import (
    EMBEDDED,
    HANDLER_GROUP,
    HANDLER_PREFIXES,
    SERVER_PROPERTY,
    handler_filter,
)
from broker.queues.handlers.reports import REPORT_OPTION, WorkerReport
from broker.topic.name import has_wildcard, split_share

QUEUE = "$queue/"
STREAM = "$stream/"
GROUP = "$share/"
DELAYS = "$queue/@delay/"  # no client can name these logs; see delays.py
DELAY_PROPERTY = "queue-delay"
MAX_DELAY_SECONDS = 366 * 24 * 3600
MIN_DELAY_LOG_SECONDS = 0.5
NEVER_STREAMS = (STREAM, GROUP, "$SYS/", "$channels/")  # channel requests are private
MAX_QUEUES_PER_PUBLISH = 1000
MAX_IN_FLIGHT = 65535
MILLISECONDS_FROM = 10**11  # a larger Unix time is in milliseconds
INTEGER = re.compile(r"[0-9]{1,20}")
NUMBER = re.compile(r"[0-9]{1,20}(\.[0-9]{1,20})?")


class InvalidOption(MqttError):
    """A start position, epoch or other option that cannot be used. Trying again will not help."""

    reason = ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR


class Start(NamedTuple):
    """Where to begin reading. At most one field is set; none means the oldest message."""

    offset: int | None = None
    time: float | None = None  # Unix seconds
    newest: bool = False  # after the newest message


OLDEST = Start()
NEWEST = Start(newest=True)
NAMED_STARTS = {"oldest": OLDEST, "earliest": OLDEST, "newest": NEWEST, "latest": NEWEST}


class Target(NamedTuple):
    """What a subscription reads."""

    log_name: str  # `$queue/<name>` or an ordinary topic
    is_stream: bool = False  # read without a registered cursor
    group: str = ""

    @property
    def queue(self) -> str:
        return self.log_name.removeprefix(QUEUE)


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """How a subscription reads."""

    start: Start | None = None
    seek: Start | None = None
    epoch: str | None = None
    in_flight: int | None = None
    mark: int | None = None
    ack_wait: float | None = None
    report: WorkerReport | None = None


def refusal(kind: type[MqttError], text: str) -> MqttError:
    """Return an error whose text is also sent to the client as the Reason String."""
    return kind(text, reason_string=text)


def bad_option(name: str, value: object, expected: str) -> MqttError:
    return refusal(InvalidOption, f"invalid {name} {value!r:.60}: expected {expected}")


def queue_log_name(name: str, error: type[MqttError] = TopicNameInvalid) -> str:
    """Return the name of the log of queue *name*. Raise *error* if the name is invalid."""
    is_handler = (QUEUE + name).startswith(HANDLER_PREFIXES)
    if not QUEUE_NAME.fullmatch(name.replace("@", "_", 1) if is_handler else name):
        raise refusal(error, f"invalid queue name {name!r:.60}: expected {QUEUE_NAME_RULE}")
    return QUEUE + name


def usable_log_name(name: str) -> str:
    """Like `queue_log_name`, but also refuse a name that only the stored queue of an earlier release has."""
    log_name = queue_log_name(name)
    if problem := describe_prefixed_name(name):
        raise refusal(TopicNameInvalid, problem)
    return log_name


def dead_log_name(queue: str) -> str:
    """Return the log of the dead-letter queue. A long name is cut so that the result stays valid."""
    return f"{QUEUE}{queue[:250]}.dead"


def delay_log_name(seconds: float) -> str:
    """Return the log for the longest wait that does not exceed *seconds*."""
    return f"{DELAYS}{2.0 ** math.floor(math.log2(max(seconds, MIN_DELAY_LOG_SECONDS))):.12g}"


def parse_queue_topic(topic_name: str) -> tuple[str, ...]:
    """Return the distinct log names in `$queue/<a>,<b>,...`."""
    names = topic_name.removeprefix(QUEUE).split(",", MAX_QUEUES_PER_PUBLISH)
    if len(names) > MAX_QUEUES_PER_PUBLISH:
        raise refusal(QuotaExceeded, f"more than {MAX_QUEUES_PER_PUBLISH} queues in one publish")
    log_names = tuple(usable_log_name(name) for name in dict.fromkeys(names))
    if any(name.startswith(HANDLER_PREFIXES) for name in log_names):
        raise refusal(
            TopicNameInvalid, "the queue of a handler takes no jobs; publish to the handler's topic"
        )
    return log_names


def stream_target(topic_name: str) -> Target:
    """Return the target that replays an ordinary topic or `$queue/<name>`."""
    if topic_name.startswith(QUEUE):
        if handler_filter(queue_log_name(topic_name.removeprefix(QUEUE), TopicFilterInvalid)):
            raise refusal(TopicFilterInvalid, "the queue of a handler cannot be replayed")
    elif not topic_name or f"{topic_name}/".startswith(NEVER_STREAMS):
        raise refusal(TopicFilterInvalid, f"the topic {topic_name!r:.60} cannot have a stream")
    return Target(topic_name, is_stream=True)


def parse_filter(topic_filter: str) -> tuple[Target, Start | None]:
    """Return the target of a `$queue/` or `$stream/` filter, and the start that the filter contains."""
    group, rest = split_share(topic_filter)
    if has_wildcard(rest):
        raise refusal(WildcardSubscriptionsNotSupported, "$queue/ and $stream/ filters cannot have wildcards")
    if rest.startswith(EMBEDDED) and handler_filter(rest):
        raise refusal(TopicFilterInvalid, "this queue belongs to a handler of the broker's program")
    if handler_filter(rest) and group != HANDLER_GROUP:
        error = refusal(TopicFilterInvalid, f"the queue of a handler is read as $share/{HANDLER_GROUP}/")
        error.is_routine = not group  # a RemoteBroker asks in this way which broker this is
        error.user_properties = (SERVER_PROPERTY,)
        raise error
    if rest.startswith(QUEUE):
        return Target(queue_log_name(rest.removeprefix(QUEUE), TopicFilterInvalid), group=group), None
    if group:
        raise refusal(TopicFilterInvalid, "a stream cannot be shared; use $share/<group>/$queue/<name>")
    rest = rest.removeprefix(STREAM)
    if not rest.startswith("@"):
        return stream_target(rest), None
    start, _, topic_name = rest[1:].partition("/")
    return stream_target(topic_name), _parse_filter_start(start)


def _parse_filter_start(text: str) -> Start:
    if text in NAMED_STARTS:
        return NAMED_STARTS[text]
    if INTEGER.fullmatch(text):
        return Start(offset=int(text))
    if text.startswith("t"):
        return _parse_time(text[1:])
    raise bad_option("start", f"@{text}", "@earliest, @latest, @<offset> or @t<Unix time>")


def parse_start(name: str, value: object) -> Start | None:
    """Parse the `start` or `seek` option: a User Property, or an int or datetime from Python."""
    if value is None:
        return None
    from datetime import datetime  # slow to import

    if isinstance(value, datetime):
        return Start(time=value.timestamp())
    if type(value) is int and value >= 0:
        return Start(offset=value)
    if isinstance(value, str):
        kind, _, argument = value.partition("=")
        if value in NAMED_STARTS:
            return NAMED_STARTS[value]
        if kind == "offset" and INTEGER.fullmatch(argument):
            return Start(offset=int(argument))
        if kind == "time":
            return _parse_time(argument)
    raise bad_option(name, value, "oldest, newest, offset=N or time=T")


def _parse_time(text: str) -> Start:
    from datetime import datetime  # slow to import

    if NUMBER.fullmatch(text):
        value = float(text)
        return Start(time=value / 1000 if value > MILLISECONDS_FROM else value)
    with suppress(ValueError, OverflowError):
        moment = datetime.fromisoformat(text.upper())
        if moment.tzinfo is not None:
            return Start(time=moment.timestamp())
    raise bad_option("time", text, "Unix seconds, Unix milliseconds or RFC 3339 with a time zone")


def parse_in_flight(value: object) -> int | None:
    if value is None:
        return None
    text = str(value)
    if not (INTEGER.fullmatch(text) and 1 <= int(text) <= MAX_IN_FLIGHT):
        raise bad_option("in-flight", value, f"1 to {MAX_IN_FLIGHT}")
    return int(text)


def parse_options(properties: Properties, target: Target, filter_start: Start | None) -> ReadOptions:
    """Read the User Properties of a SUBSCRIBE. A start in the filter overrides the packet's."""
    given = dict(properties.get("user_property", ()))
    start = parse_start("start", given.get("start"))
    if start is None and target.is_stream and "stream-offset" in given:
        start = _parse_stream_offset(given["stream-offset"])
    seek = parse_start("seek", given.get("seek"))
    in_flight = parse_in_flight(given.get("in-flight"))
    mark = _parse_mark(given["mark"]) if target.is_stream and "mark" in given else None
    ack_wait = parse_seconds("ack-wait", given.get("ack-wait"))
    report = _parse_report(given.get(REPORT_OPTION)) if handler_filter(target.log_name) else None
    return ReadOptions(filter_start or start, seek, given.get("epoch"), in_flight, mark, ack_wait, report)


def _parse_report(text: str | None) -> WorkerReport | None:
    try:
        return None if text is None else WorkerReport.decode(text)
    except ValueError:
        raise bad_option(REPORT_OPTION, text, "the report of a RemoteBroker") from None


def _parse_mark(text: str) -> int:
    if not INTEGER.fullmatch(text):
        raise bad_option("mark", text, "an offset")
    return int(text)


def _parse_stream_offset(text: str) -> Start:
    if text in NAMED_STARTS:
        return NAMED_STARTS[text]
    if not INTEGER.fullmatch(text):
        raise bad_option("stream-offset", text, "earliest, latest or Unix time in microseconds")
    return Start(time=int(text) / 1e6)


def parse_expect(properties: Properties) -> int | None:
    """Return the `expect` User Property of a PUBLISH."""
    for name, value in properties.get("user_property", ()):
        if name == "expect":
            if not INTEGER.fullmatch(value):
                raise bad_option("expect", value, "the queue's newest index")
            return int(value)
    return None


def parse_seconds(name: str, text: str | None) -> float | None:
    if text is None:
        return None
    if not (NUMBER.fullmatch(text) and float(text) <= MAX_DELAY_SECONDS):
        raise bad_option(name, text, f"0 to {MAX_DELAY_SECONDS} seconds")
    return float(text)


def parse_delay(properties: Properties) -> float | None:
    """Return the `queue-delay` User Property of a PUBLISH or an acknowledgement."""
    return parse_seconds(DELAY_PROPERTY, dict(properties.get("user_property", ())).get(DELAY_PROPERTY))


def format_seconds(argument: str, value: object) -> str:
    """Return a number of seconds or a timedelta as a User Property. Raise TypeError or ValueError."""
    seconds = value.total_seconds() if hasattr(value, "total_seconds") else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise TypeError(f"{argument} must be seconds or a timedelta, not {type(value).__name__}")
    if not 0 <= seconds <= MAX_DELAY_SECONDS:
        raise ValueError(f"{argument} must be from 0 to {MAX_DELAY_SECONDS} seconds, got {seconds!r}")
    return f"{seconds:.3f}"
