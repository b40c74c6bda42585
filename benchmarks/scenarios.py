"""The loads of the MQTT benchmark, the figures taken from each, and their goals.

A goal is a lower bound for how many times better than the baseline, mosquitto, a figure is in the same run.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

# The tables that run.py prints, with the heading of each one's first column.
TABLES = {
    "fleet-cpu": "CPU µs per message",
    "fleet-latency": "p99 delivery latency, µs",
    "pipelined": "Deliveries per second",
    "stored": "Messages per second",
    "connections": "Measurement",
}
VARIED = "throughput --topics 50 --subs 5 --vary 200"
SHARED = "throughput --share --subs 10 --topics 10 --vary 200"


@dataclass(frozen=True)
class Figure:
    """One row of a table."""

    table: str
    title: str
    key: str  # in the generator's result
    goal: float | None = None
    compiled_goal: float | None = None  # if it differs

    @property
    def higher_is_better(self) -> bool:
        return self.key.endswith("_per_s")


@dataclass(frozen=True)
class Scenario:
    name: str
    load: str  # arguments of mqttload; {count:N} is N, scaled down in runs shorter than a second
    figures: tuple[Figure, ...]
    default: bool = True  # False if it runs only with --all or --scenario
    over: Literal["tcp", "ws", "tls"] = "tcp"
    hooks: Literal["", "each", "remembered"] = ""  # see hooked.py
    has_floor: bool = False  # floor.py can serve this load
    tracks_regressions: bool = False  # it runs more often, and --release takes part


def fleet_scenarios() -> Iterator[Scenario]:
    loads = {
        "qos0": ("QoS 0", ""),
        "qos1": ("QoS 1", "--qos 1"),
        "joins": ("QoS 1, devices joining", "--qos 1 --joins 100"),
        "correlation": ("QoS 1, correlation data", "--qos 1 --correlate"),
        "shared": ("QoS 1, shared group", "--qos 1 --share --subs 4"),
        "persistent": ("QoS 1, persistent consumer", "--qos 1 --session"),
        "retained": ("QoS 0, retained", "--retain"),
    }
    sizes = {
        "8k": ("8,000/s", "--pubs {count:2000} --rate 8000"),
        "1k": ("1,000/s", "--pubs {count:2000} --rate 1000"),
        "20k": ("20,000/s", "--pubs {count:2000} --rate 20000"),
        "large": ("Large fleet", "--pubs {count:10000} --topics 200000 --rate 8000"),
    }
    for size, (size_title, size_flags) in sizes.items():
        for name, (load_title, flags) in loads.items():
            title = f"{size_title}: {load_title}"
            is_plain = name in ("qos0", "qos1")
            uses_disk = name in ("persistent", "retained")
            goals = (0.6, 0.6) if uses_disk else (0.8, 1.1)
            figures = (
                Figure("fleet-cpu", title, "cpu_us", *goals),
                Figure("fleet-latency", title, "p99_us", None if uses_disk else 1 / 3),
            )
            default = is_plain or size == "8k" or (uses_disk and size == "20k")
            load = f"fleet {size_flags} {flags}"
            yield Scenario(f"fleet-{size}-{name}", load, figures, default, has_floor=is_plain)


def stream(name: str, title: str, load: str, goal: float | None = None, **options: Any) -> Scenario:
    return Scenario(name, load, (Figure("pipelined", title, "delivered_per_s", goal),), **options)


def extra(name: str, title: str, load: str, **options: Any) -> Scenario:
    return stream(name, title, load, default=False, **options)


def stored(name: str, title: str, load: str, **options: Any) -> Scenario:
    delivered = "delivered_per_s" if load.startswith("retained") else "drained_per_s"
    figures = (
        Figure("stored", f"{title}: accepted", "stored_per_s"),
        Figure("stored", f"{title}: delivered", delivered),
    )
    return Scenario(name, f"{load} --keep", figures, **options)


def connections(name: str, title: str, load: str, key: str, **options: Any) -> Scenario:
    return Scenario(name, load, (Figure("connections", title, key),), **options)


IDLE = "idle --clients {count:5000} --hold 0.3"
PROPERTIES = f"{VARIED} --mqtt 5 --properties"
BACKLOG = "persistent --topics 50 --size 40 --vary 47"

SCENARIOS = (
    *fleet_scenarios(),
    stream("varied-qos0", "Varied, QoS 0", VARIED, tracks_regressions=True),
    stream("varied-qos1", "Varied, QoS 1", f"{VARIED} --qos 1", tracks_regressions=True),
    stream("varied-qos2", "Varied, QoS 2, window 20", f"{VARIED} --qos 2 --window 20"),
    stream("shared-qos0", "Shared group of 10, QoS 0", SHARED, 4),
    stream("shared-qos1", "Shared group of 10, QoS 1", f"{SHARED} --qos 1", 4),
    stream("hooks-qos1", "Varied, QoS 1, publish hooks", f"{VARIED} --qos 1", hooks="each"),
    stream("tls-qos1", "Varied, QoS 1, TLS", f"{VARIED} --qos 1", over="tls"),
    stream("ws-qos1", "Varied, QoS 1, WebSocket", f"{VARIED} --qos 1", over="ws"),
    stream("fanout-qos0", "Fan-out to 100, QoS 0", "fanout --subs 100"),
    stream("window-1", "One topic, QoS 1, window 1", "throughput --qos 1 --window 1"),
    extra("cached-hooks-qos1", "Varied, QoS 1, `may_publish`", f"{VARIED} --qos 1", hooks="remembered"),
    extra("properties-qos0", "Varied, QoS 0, properties", f"{PROPERTIES} expiry,content_type,user"),
    extra("properties-qos1", "Varied, QoS 1, properties", f"{PROPERTIES} expiry,content_type,user --qos 1"),
    extra("aliases", "10 Topic Aliases, QoS 0", f"{PROPERTIES} alias --topics 10"),  # mosquitto's maximum
    extra("fanin-qos0", "Fan-in from 100, QoS 0", "fanin --pubs 100"),
    extra("fanin-qos1", "Fan-in from 100, QoS 1", "fanin --pubs 100 --qos 1"),
    extra("fanout-qos1", "Fan-out to 100, QoS 1", "fanout --subs 100 --qos 1"),
    extra("fanout-single", "Fan-out to 100, one at a time", "fanout --subs 100 --outstanding 1"),
    extra("wildcards", "10,000 wildcard filters", "wildcards"),
    extra("qos0", "One topic, QoS 0", "throughput"),
    extra("qos1", "One topic, QoS 1", "throughput --qos 1"),
    extra("qos0-4k", "One topic, QoS 0, 4 KiB", "throughput --size 4096 --outstanding 500"),
    extra("qos0-256k", "One topic, QoS 0, 256 KiB", "throughput --size 262144 --outstanding 8"),
    stored("backlog", "Backlog", f"{BACKLOG} --count {{count:30000}}"),
    Scenario(  # backlog.py measures the delivery of such a backlog
        "backlog-window-1",
        f"{BACKLOG} --count {{count:1000}} --window 1 --keep",
        (Figure("stored", "Backlog, window 1: accepted", "stored_per_s"),),
    ),
    stored("retained", "Retained", "retained --count {count:30000}"),
    connections(
        "connect",
        "Connections per second",
        "connect --count {count:5000}",
        "connects_per_s",
        tracks_regressions=True,
    ),
    connections("idle", "Bytes per idle subscriber", IDLE, "bytes_per_conn", tracks_regressions=True),
    connections(
        "idle-session", "Bytes per persistent one", f"{IDLE} --session", "bytes_per_conn", default=False
    ),
    connections("start", "KiB at start", "idle --clients 1 --hold 0.01", "rss_before_kb"),
)
