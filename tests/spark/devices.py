"""Three days of devices that are easy to misread, and their true figures. `make compare` plays them too.

Some rules are edited on the second day. `python -m tests.spark.devices FOLDER [--no-corpus] STAGE...`
plays the stages `before` and `after` that edit, and writes the figures to FOLDER/figures.json.
"""

import json
import math
import sys
from collections import Counter, defaultdict
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo

from broker.message_log.line import MessageRecord, Publisher
from spark.session import build
from tests.spark.lake import Lake
from tests.spark.meter_corpus import METERS, verdict

ZONE = ZoneInfo("Europe/Berlin")
WINTER = timezone(timedelta(hours=1))
MINUTE, HOUR, DAY = 60, 3600, 86_400
START = int(datetime(2026, 11, 24, tzinfo=ZONE).timestamp())
EDIT = START + DAY + 15 * HOUR  # during the bridge's backlog
STAGES = {"before": (0, EDIT), "after": (EDIT, math.inf), "all": (0, math.inf)}
SUMMER = int(datetime(2026, 3, 29, 1, tzinfo=UTC).timestamp())
CORPUS_START = START - 8 * DAY  # a midnight in winter time
PUBLISHER = Publisher("device", 1, 5, None)

CSV = {"format": "csv"}
EDITED = {  # each rule before and after the edit
    "changed": (CSV | {"columns": ["t", "rh"]}, CSV | {"columns": ["rh", "t"]}),
    "corrected": (CSV | {"columns": ["rh", "t"]}, CSV | {"columns": ["t", "rh"]}),
    "converted": (CSV | {"columns": ["energy", "w"]}, {"format": "json", "meters": {"energy": "total"}}),
}
FIXED = [
    {"name": str(kind), "filter": f"{kind}/+", "format": "json", "event_time": {"path": "ts", "unit": "s"}}
    | ({"meters": {"energy": kind}} if kind != "undeclared" else {})
    for kind in ("undeclared", "total", "counter")
]


class Figure(NamedTuple):
    topic: str
    field: str
    measure: str  # increase, sum, mean, or placed: the readings that are in their true ten minutes
    day: str


def day_of(second):
    return f"{datetime.fromtimestamp(second, ZONE):%Y-%m-%d}"


def stamp(second, zone=ZONE):
    return f"{datetime.fromtimestamp(second, zone):%Y-%m-%dT%H:%M:%S}"


def every(gap, days=3, start=START):
    """Yield the number, the second and the local hour of each reading."""
    for n, second in enumerate(range(start + MINUTE, start + int(days * DAY), gap)):
        yield n, second, (second - START) % DAY / HOUR


def sunshine(hour):
    return max(math.sin((hour - 7) / 10 * math.pi), 0) if 7 < hour < 17 else 0


class Devices:
    def __init__(self, *, has_corpus):
        self.messages = []  # the second of arrival, the topic and the payload
        self.slack = {}  # by topic
        self._values = defaultdict(list)
        self._totals = {}
        self._intervals = defaultdict(Counter)
        for name in ("varying_keys", "counters", "inverters", "late", "zones", "edited", "misread", "gauges"):
            getattr(self, f"_{name}")()
        if has_corpus:
            self._corpus()
        self.messages.sort(key=lambda each: each[0])
        self.truth = {
            figure: sum(values) / (len(values) if figure.measure == "mean" else 1)
            for figure, values in self._values.items()
        }

    def _send(self, topic, second, payload, at=None, **measures):
        """Each of the *measures* is a field, and its true part in that figure."""
        self.messages.append((at or second, topic, payload))
        for measure, (field, value) in measures.items():
            self._values[Figure(topic, field, measure, day_of(second))].append(value)
            if measure == "placed":
                self._intervals[topic][second // 600] += 1

    def _total(self, topic, field, step, first=1000):
        """Return the next reading of a total, and its true step."""
        step = round(step, 3) if topic in self._totals else 0
        self._totals[topic] = round(self._totals.get(topic, first) + step, 3)
        return self._totals[topic], (field, step)

    def _varying_keys(self):
        for n, second, hour in every(30 * MINUTE):
            for topic, key, values in (
                ("press", "product_id", ("P-100", "P-200", "P-300")),
                ("lorawan/water", "gateway_id", ("gw-roof", "gw-barn")),
                ("charger", "id_tag", ("04A1B2", "04C3D4")),
            ):
                total, step = self._total(topic, "energy", 0.4 + n % 5 / 100)
                payload = {key: values[n % len(values)], "energy": total, "pieces": 3}
                self._send(topic, second, payload, increase=step, sum=("pieces", 3))
            t = round(20 + 3 * sunshine(hour) + n % 3 / 10, 1)
            for topic, more in {
                "zigbee2mqtt/lock": {"action_source_name": ("keypad", "rfid", "manual")[n % 3]},
                "weather": {"id": (800, 801, 500)[n % 3]},
                "machine": {"quality": "bad" if n % 9 == 4 else "good"},
                "air": {"quality": "bad" if hour > 20 else "good"},
                "zigbee2mqtt/hall": {"temperature_unit": "celsius" if n < 60 else "fahrenheit"},
                "zigbee2mqtt/attic": {"display_unit": "celsius" if n < 60 else "fahrenheit"},
            }.items():
                self._send(topic, second, more | {"temperature": t}, mean=("temperature", t))

    def _counters(self):
        kettle = 0
        for n, second, hour in every(15 * MINUTE):
            for topic, field, doses in (
                ("zigbee2mqtt/valve", "water_consumed", (200, 200, 201)),
                ("dryer", "energy_today", (1.52, 1.53, 1.48)),
            ):
                dose = doses[n // 96]
                step = (field, dose * (n % 96 == 30))
                self._send(topic, second, {field: dose * (n % 96 >= 30)}, increase=step)
            step = 0.16 if n % 96 in (28, 50, 70) else 0.0001 * bool(n)
            kettle = round(step + kettle * (hour > 0.1), 4)
            self._send("kettle/sensor/total_daily_energy/state", second, kettle, increase=("value", step))
            self._send("hourly", second, {"water": 250 * (n % 4 + 1)}, increase=("water", 250 * bool(n)))
            for topic, steps in (
                ("zigbee2mqtt/new_plug", (0.2, 0.21)),
                ("zigbee2mqtt/new_kettle", (0.15, 0)),
            ):
                total, step = self._total(topic, "energy", steps[n % 96 - 40] if n % 96 in (40, 41) else 0, 0)
                self._send(topic, second, {"energy": total}, increase=step)
            total, step = self._total("zigbee2mqtt/idle", "energy", 0, 14.21)
            self._send("zigbee2mqtt/idle", second, {"energy": total if n < 100 else 14.2}, increase=step)
            total, step = self._total("zigbee2mqtt/idle_total", "energy", 0.5)
            self._send("zigbee2mqtt/idle_total", second, {"energy": total}, increase=step)
            total, step = self._total("zigbee2mqtt/heater", "energy", 0.25)
            periods = {"energy_today": n % 96 / 4, "energy_month": n / 4, "energy_mode": n // 100}
            self._send("zigbee2mqtt/heater", second, {"energy": total} | periods, increase=step)
            total, step = self._total("workshop", "energy", 0.25)
            others = {"energy_total": 900 + n, "resistive_kwh": n / 2, "unlimited_gas": 50 + n / 8}
            self._send("workshop", second, {"energy": total} | others, increase=step)
            self._send("renamed", second, {"energy" if n < 96 else "energy_total": 700 + n / 4})
        self.slack["zigbee2mqtt/idle"] = 0.01

    def _inverters(self):
        watt_hours = 0
        for n, second, hour in every(15 * MINUTE):
            watt_hours = round(140 * sunshine(hour)) + watt_hours * (hour > 0.1)
            self._send("solar/1161/0/yieldday", second, watt_hours)
            for topic in (
                "solar/1161/0/yieldtotal",
                "inverter/roof/ch0/YieldTotal",
                "sleeper/energy",
            ):
                total, step = self._total(topic, "value", 0.14 * sunshine(hour), 2500.125)
                is_first = n < 96 and total > 2500.125 and not sunshine(hour - 0.25)
                step = ("value", 0) if is_first else step
                self._send(topic, second, total if sunshine(hour) else 0, increase=step)
            total, step = self._total("solar/ac/yieldtotal", "value", 0.14 * sunshine(hour), 2680)
            self._send("solar/ac/yieldtotal", second, round(total - 180.6 * (80 < n < 124), 3), increase=step)

    def _plug(self, name, second, time, at=None):
        topic = f"tele/{name}/SENSOR"
        total, step = self._total(topic, "ENERGY.Total", 0.1 + second // HOUR % 5 / 20)
        payload = {"Time": time, "ENERGY": {"Total": total, "Today": round(total - 999, 3)}}
        self._send(topic, second, payload, at, increase=step, placed=("ENERGY.Total", 1))

    def _late(self):
        for n, second, _ in every(15 * MINUTE):
            is_held = EDIT - 12 * HOUR <= second < EDIT
            # The backlog takes a minute, and the edit comes in its middle.
            self._plug("bridged", second, stamp(second), EDIT - 5 + (n - 108) if is_held else None)
            total, step = self._total("logger", "water", 0.25)
            at = second + -(second - START - MINUTE) % (6 * HOUR)
            payload = {"time": stamp(second), "water": total}
            self._send("logger", second, payload, at, increase=step, placed=("water", 1))
            total, step = self._total("uptime", "water", 0.25)
            payload = {"ts": 1_700_200_000 + 1000 * (second - START), "water": total}
            self._send("uptime", second, payload, increase=step, placed=("water", 1))
        for _, second, _ in every(2 * HOUR, 11, START - 11 * DAY):
            total, step = self._total("well", "water", 2.01)
            payload = {"ts": 1000 * second, "water": total}
            self._send("well", second, payload, START + HOUR, increase=step, placed=("water", 1))

    def _zones(self):
        for n, second, _ in every(5 * MINUTE, 1 / 6):
            self._plug("utc", second, stamp(second, UTC))
            self._plug("corrected", second, stamp(second, UTC if n < 20 else ZONE))
            self._plug("repeating", second, stamp(second, UTC))
            if n == 14:
                self.messages.append((second + 30 * MINUTE + 1, *self.messages[-1][1:]))
        for _, second, _ in every(5 * MINUTE, 1 / 6, SUMMER - 2 * HOUR - MINUTE + 2):
            self._plug("winter", second - 3, stamp(second - 3, WINTER), second)

    def _edited(self):
        for n, second, hour in every(30 * MINUTE):
            is_old = second < EDIT
            self._send("changed", second, "21.5,48" if is_old else "48,21.5", mean=("t", 21.5))
            self._send("corrected", second, "21.5,48", mean=("t", 21.5))
            total, step = self._total("converted", "energy", 2.1 * sunshine(hour), 8000.25)
            total = total if sunshine(hour) or not n else 0
            self._send("converted", second, f"{total},5" if is_old else {"energy": total}, increase=step)

    def _misread(self):
        for n, second, _ in every(30 * MINUTE):
            total, step = self._total("rescaled", "energy", 600, 15_600)
            payload = {"energy": total, "unit": "Wh"} if n < 70 else {"energy": total / 1000, "unit": "kWh"}
            self._send("rescaled", second, payload, increase=("energy", step[1] / (1 if n < 48 else 1000)))
            payload = {"t": 20.5, "unit": "°C"} if n < 70 else {"t": 68.9, "unit": "°F"}
            self._send("fahrenheit", second, payload, mean=("t", 20.5 if n < 96 else 68.9))
            payload = {"t": -999, "quality": "bad"} if n == 70 else {"t": 21.5, "quality": "good"}
            self._send("faulty", second, payload, mean=("t", 21.5))
            room, t = (("hall", 21.5), ("cellar", 12.5), ("attic", 17.5))[n % 3]
            self._send("rooms", second, {"room": room, "t": t}, sum=("t", t))

    def _gauges(self):
        for n, second, hour in every(15 * MINUTE):
            fields = {
                "power": 2000.5 * (n % 40 == 7),
                "water_leak": 100 < n < 104,
                "gas": n == 150,
                "water_temperature": round(45 + 10 * sunshine(hour), 1),
                "water_tank": round(900 - 7.5 * (n % 50) + 20 * math.sin(n), 1),
                "rain_rate": 3.2 * (n % 70 > 65),
                "total_power": round(300 + 250 * math.sin(n / 3), 1),
                "battery": 100 - n // 40,
            }
            for field, value in fields.items():
                self._send(f"gauges/{field}", second, {field: value}, mean=(field, value))
            total, step = self._total("grid", "energy", 0.11 - 0.3 * sunshine(hour), 5000)
            self._send("grid", second, {"energy": total}, increase=step)

    def _corpus(self):
        for meter in (each for each in METERS if each.ordinary):
            topic = f"{meter.built_in or 'undeclared'}/{'_'.join(meter.name.replace(',', '').split())}"
            self.slack[topic] = meter.slack
            for second, number in zip(meter.seconds, meter.numbers, strict=True):
                self.messages.append((START, topic, {"ts": CORPUS_START + second, "energy": number}))
            for day, true in meter.days.items():
                date = day_of(CORPUS_START + int(day) * DAY)
                self._values[Figure(topic, "energy", "increase", date)] = [true]

    def publish(self, lake, stage):
        since, until = STAGES[stage]
        records = []
        for second, topic, payload in self.messages:
            if since <= second < until:
                data = payload if isinstance(payload, str) else json.dumps(payload)
                records.append(MessageRecord(second * 10**6, topic, 0, PUBLISHER, data.encode()))
        lake.write(*records, node=f"n{since}")

    def figures(self, lake):
        """Return what gold/intervals has for each figure of the truth, as the manual's queries do."""
        days = defaultdict(list)
        for row in lake.rows("gold/intervals"):
            second = int(row["event_time"].replace(tzinfo=UTC).timestamp())
            days[row["topic"], row["field"], day_of(second)].append(row | {"number": second // 600})
        return {each: self._figure(each, days[each.topic, each.field, each.day]) for each in self.truth}

    def _figure(self, figure, rows):
        if figure.measure == "placed":
            return sum(min(row["readings"], self._intervals[figure.topic][row["number"]]) for row in rows)
        name = "increase" if figure.measure == "increase" else "sum"
        amounts = [row[name] for row in rows if row[name] is not None]
        if not amounts or (name == "increase" and any(row.get("doubtful_step") is not None for row in rows)):
            return None
        return sum(amounts) / (sum(row["count"] for row in rows) if figure.measure == "mean" else 1)

    def judge(self, figure, found):
        if figure.measure == "placed":
            return "right" if found == self.truth[figure] else "wrong"
        return verdict(found, self.truth[figure], self.slack.get(figure.topic, 0))


def decode(lake, *, is_edited):
    """Decode with the built-in rules, and with the user's own from before or after the edit."""
    edited = [{"name": name, "filter": name} | both[is_edited] for name, both in EDITED.items()]
    lake.pipeline(*edited, *FIXED)
    rules = lake.folder / "rules.toml"
    rules.write_text(f"builtin = true\n{rules.read_text()}")
    return lake.decode(rules=rules, zone=ZONE.key)


def play(lake, devices, *stages):
    for stage in stages:
        devices.publish(lake, stage)
        decode(lake, is_edited=stage == "after").update_sensors()


if __name__ == "__main__":
    folder, *stages = (each for each in sys.argv[1:] if each != "--no-corpus")
    lake, devices = Lake(build("devices"), folder), Devices(has_corpus="--no-corpus" not in sys.argv)
    play(lake, devices, *stages)
    found = devices.figures(lake).items()
    rows = [(figure, devices.truth[figure], value, devices.judge(figure, value)) for figure, value in found]
    Path(folder, "figures.json").write_text(json.dumps(rows))
