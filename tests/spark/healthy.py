"""Twenty topics that the built-in rules read correctly. Each function makes the message of a number."""

import math
import random

from tests.spark.decoding import NOON, SECOND

MESSAGES = 40
GAP_SECONDS = 120
START = NOON // SECOND - MESSAGES * GAP_SECONDS


def wobble(n, scale):
    return round(random.Random(f"{n} {scale}").gauss(0, scale), 2)


HEALTHY = {
    "home/valve": lambda n: {"position": (0, 60, 65, 0)[n // 10]},
    "home/washer": lambda n: {"rpm": (0, 50, 55, 1200, 0)[n // 8], "remaining": 20 - n % 20},
    "home/door": lambda n: ("open", "closed")[n % 2],
    "home/dimmer": lambda n: {"brightness": (0, 254, 128, 30)[n // 5 % 4]},
    "home/fridge": lambda n: {"t": 4 + n % 9 / 4, "w": 80 * (n % 9 < 3)},
    "home/air": lambda n: {"co2": 450 + 25 * (n % 25), "t": 21 + wobble(n, 0.1)},
    "host/memory": lambda n: {"used_mb": 2000 + 3 * n if n < 25 else 1400 + 3 * n},
    "host/load": lambda n: abs(1 + wobble(n, 0.4)),
    "host/address": lambda n: "192.0.2.17",
    "host/version": lambda n: "2.14.1",
    "plant/mill": lambda n: {"tool": 3 + n % 4, "load": 40 + wobble(n, 5)},
    "plant/tank": lambda n: {"ts": START + n * GAP_SECONDS, "level": 90 - 2.5 * (n % 30)},
    "plant/line": lambda n: {"pieces": 12 * (n % 24), "state": "running"},
    "garden/rain": lambda n: {"mm": 120 + 0.3 * (n // 7)},
    "garden/outside": lambda n: round(2 * math.sin(n / 8) + wobble(n, 0.1), 1),
    "owntracks/car/phone": lambda n: {"t": "ptu"[n % 3], "lat": 52.5 + n / 1000, "batt": 90 - n // 4},
    "tele/plug/INFO2": lambda n: {"Info2": {"Hostname": "plug-1234", "IPAddress": "192.0.2.9"}},
    "tele/plug/SENSOR": lambda n: {"ENERGY": {"Total": 50 + n / 100, "Today": n % 30 / 100, "Power": 300}},
    "zigbee2mqtt/idle": lambda n: {"energy": 14.2 + n // 2 % 2 / 100, "power": 0},
    "zigbee2mqtt/heater": lambda n: {"energy": 7 + max(n - 30, 0) / 15, "power": 2000 * (n > 30)},
}


def publish(lake):
    for n in range(MESSAGES):
        messages = ((topic, make(n)) for topic, make in HEALTHY.items())
        lake.publish(*messages, at=(START + n * GAP_SECONDS) * SECOND)
