"""A household's week of Tasmota, Shelly, Zigbee2MQTT and ESPHome messages, and its true readings."""

import json
import math
import random
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pandas as pd

from broker.message_log.line import MessageRecord, Publisher
from tests.spark.decoding import SECOND

PUBLISHER = Publisher("device", 1, 4, None)
FACTORY_ZONE = "Etc/GMT-1"  # a Tasmota device is on +01:00 until somebody sets its zone


class Household:
    """Each device reports every *gap* seconds, for *days* from the local midnight of *first_day*."""

    def __init__(self, zone, first_day, days=7, gap=300):
        self.zone = ZoneInfo(zone)
        self.records = []
        self._used = []  # the true consumption since the previous reading
        self._totals = {
            "garage": 812.5,
            "attic": 31.25,
            "washer": 1207.31,
            "solar": 8000.1,
            "boiler": 52_000.0,
        }
        self._rng = random.Random(1)
        start = datetime.fromisoformat(first_day).replace(tzinfo=self.zone)
        seconds = range(int(start.timestamp()) + 7, int((start + timedelta(days=days)).timestamp()), gap)
        for number, second in enumerate(seconds):
            self._second = second
            self._hours = gap / 3600 if number else 0
            self._local = datetime.fromtimestamp(second, self.zone)
            self._is_new_day = self._local.day != datetime.fromtimestamp(second - gap, self.zone).day
            self._is_restart = number == len(seconds) // 2
            for device in (self._tasmota, self._shelly, self._zigbee, self._esphome):
                device()

    def by_period(self, pattern):
        """Return the consumption of each series and field, by the local time in the form *pattern*."""
        rows = pd.DataFrame(self._used, columns=["series", "field", "second", "used"])
        local = pd.to_datetime(rows.second, unit="s", utc=True).dt.tz_convert(self.zone)
        return rows.groupby(["series", "field", local.dt.strftime(pattern)]).used.sum().to_dict()

    def _send(self, topic, payload):
        data = payload if isinstance(payload, str) else json.dumps(payload)
        self.records.append(MessageRecord(self._second * SECOND + 40_000, topic, 0, PUBLISHER, data.encode()))

    def _advance(self, name, rate, digits, *places):
        """Return the meter's new reading, and note its step for each series and field in *places*."""
        used = round(rate * self._hours * self._rng.uniform(0.8, 1.2), digits)
        self._totals[name] = round(self._totals.get(name, 0) + used, digits)
        self._used += [(*place, self._second, used) for place in places]
        return self._totals[name]

    def _temperature(self):
        return round(20 + 3 * math.sin(self._second / 13_751) + self._rng.gauss(0, 0.1), 1)

    def _tasmota(self):
        charging = 7 if self._local.day % 2 and self._local.hour < 4 else 0.12
        for name, zone, kilowatts in (
            ("garage", self.zone, charging),
            ("attic", ZoneInfo(FACTORY_ZONE), 0.3),
        ):
            topic = f"tele/{name}/SENSOR"
            time = f"{datetime.fromtimestamp(self._second, zone):%Y-%m-%dT%H:%M:%S}"
            total = self._advance(name, kilowatts, 3, (topic, "ENERGY.Total"))
            energy = {"TotalStartTime": "2025-03-01T10:00:00", "Total": total, "Power": 1000 * kilowatts}
            self._send(topic, {"Time": time, "ENERGY": energy | {"Voltage": self._rng.randint(228, 232)}})
            wifi = {"RSSI": self._rng.randint(70, 90), "Signal": -self._rng.randint(55, 65)}
            state = {"Time": time, "UptimeSec": self._second % 10**7, "POWER": "ON", "Wifi": wifi}
            self._send(f"tele/{name}/STATE", state)

    def _shelly(self):
        if self._is_restart:
            self._totals |= {"boiler": 0, "lamp": 0}
        status, events = "shellyplus1pm-a1/status/switch:0", "shellyplus1pm-a1/events/rpc"
        watts = 2000 if self._local.hour in (6, 19) else 3
        places = ((status, "aenergy.total"), (events, "params.switch:0.aenergy.total"))
        total = self._advance("boiler", watts, 3, *places)
        energy = {"total": total, "by_minute": [watts * 16.7] * 3, "minute_ts": self._second // 60 * 60}
        switch = {
            "id": 0,
            "source": self._rng.choice(["timer", "button"]),
            "apower": watts,
            "aenergy": energy,
        }
        self._send(status, switch)
        params = {"ts": self._second + 0.02, "switch:0": {"id": 0, "aenergy": energy}}
        self._send(events, {"src": "shellyplus1pm-a1", "method": "NotifyStatus", "params": params})
        topic = "shellies/shellyplug-s-b2/relay/0/energy"
        self._send(topic, str(int(self._advance("lamp", 60 * 40, 0, (topic, "value")))))

    def _zigbee(self):
        kilowatts = 1.5 if self._local.hour == 23 else 0
        energy = self._advance("washer", kilowatts, 2, ("zigbee2mqtt/washer", "energy"))
        quality = {"linkquality": self._rng.randint(60, 120)}
        self._send("zigbee2mqtt/washer", {"energy": energy, "power": 1000 * kilowatts} | quality)
        climate = {"temperature": self._temperature(), "humidity": round(self._rng.gauss(45, 2), 1)}
        self._send("zigbee2mqtt/hall", climate | quality)

    def _esphome(self):
        daily, solar = "pump/sensor/total_daily_energy/state", "roof/sensor/total_yield/state"
        if self._is_new_day:
            self._totals["pump"] = 0
        self._send(daily, f"{self._advance('pump', 0.4, 3, (daily, 'value')):.3f}")
        is_awake = 7 <= self._local.hour < 18 or not self._hours
        total = self._advance("solar", 2.5 * is_awake, 1, (solar, "value"))
        self._send(solar, f"{total * is_awake:.1f}")
        self._send(
            "pump/sensor/water_temperature/state", "nan" if self._is_restart else str(self._temperature())
        )
        self._send("pump/sensor/wifi_signal/state", str(-self._rng.randint(50, 70)))
        self._send("pump/sensor/uptime/state", str(self._second % 10**7))
