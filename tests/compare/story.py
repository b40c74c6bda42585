"""What a site publishes, and which calls fail. Nothing here knows of a broker."""

import random
from collections import Counter
from typing import NamedTuple

from tests.compare.choices import LINK_GUISES

HEARTBEAT = "heartbeat"  # its calls need no dependency
AFTERMATH_SECONDS = 120  # traffic goes on for so long after the trouble
MAX_STEPS = 70
MAX_MESSAGES = 250  # beside bursts and runs
FIRST_BAD_SECONDS = 20


class Reading(NamedTuple):
    number: int
    topic: str
    is_bad: bool
    seconds: float


class Story:
    """Times are seconds since the first message. The trouble lasts from `begins` to `ends`."""

    def __init__(self, site):
        self.site = site
        self.begins = int(site["begins"])
        self.ends = self.begins + int(site["lasts"]) + 5 * self._roll("end")
        self.readings = []  # by number
        self.calls = Counter()
        self._width = 3 if site["topics"] == "ever-new" else int(site["topics"])
        length = self.ends + AFTERMATH_SECONDS
        self._step = max(int(site["period"]), length / MAX_STEPS, length * self._width / MAX_MESSAGES)
        self.steps = [index * self._step for index in range(int(length / self._step) + 2)]
        restart_times = {"during": (self.begins + self.ends) / 2, "after": self.ends + 30}
        self.restart_seconds = restart_times.get(site["restart"].partition("-")[2])

    def _roll(self, *subject):
        return random.Random(f"{self.site['luck']}/{subject}").random()

    def is_first_step(self, seconds, after):
        return after is not None and seconds - self._step < after <= seconds

    def add(self, topic, seconds, *, is_bad=False):
        self.readings.append(Reading(len(self.readings), topic, is_bad, seconds))
        return self.readings[-1]

    def add_step(self, seconds):
        """Return the readings of one step."""
        if self.site["falls_silent"] == "yes" and seconds - self._step > (self.begins + self.ends) / 2:
            return []  # so no new message prompts the broker, or hides an old value
        first = len(self.readings)
        bad = self.site["bad"]
        if self.is_first_step(seconds, FIRST_BAD_SECONDS):
            for _ in range({"one": 1, "run-of-30": 30, "run-of-100": 100}.get(bad, 0)):
                self.add(self._choose_topic(0), seconds, is_bad=True)
        if self.is_first_step(seconds, self.begins + 3):
            for index in range(int(self.site["burst"])):
                self.add(self._choose_topic(index % self._width), seconds)
        for index in range(self._width):
            is_tenth = bad == "every-tenth" and (round(seconds / self._step) + index) % 10 == 3
            is_spoiled = bad == "one-topic" and index == 0 and seconds >= FIRST_BAD_SECONDS
            self.add(self._choose_topic(index), seconds, is_bad=is_tenth or is_spoiled)
        if self.site["heartbeat"] == "yes":
            self.add(HEARTBEAT, seconds)
        return self.readings[first:]

    def choose_qos(self, number):
        return int(3 * self._roll("qos", number) if self.site["qos"] == "mixed" else self.site["qos"])

    def is_flapping(self, seconds):
        return self.site["uplink"] == "flapping" and self._roll("flap", seconds) < 0.2

    def _choose_topic(self, index):
        return f"t{index}" + (f"-{len(self.readings)}" if self.site["topics"] == "ever-new" else "")

    def call(self, numbers, seconds):
        """Count a call for these messages. Return the guise in which it fails, or None."""
        self.calls[numbers[0]] += 1
        readings = [self.readings[number] for number in numbers]
        is_down = self.begins <= seconds < self.ends and self.site["outage"] not in ("none", *LINK_GUISES)
        luck = self._roll("call", numbers[0], self.calls[numbers[0]])
        if is_down and any(self._is_reached(each, luck) for each in readings if each.topic != HEARTBEAT):
            return self.site["outage"]
        return self.site["bad_as"] if any(each.is_bad for each in readings) else None

    def _is_reached(self, reading, luck):
        match self.site["reach"]:
            case "one-topic":
                return reading.topic.partition("-")[0] == f"t{self._width - 1}"
            case "half-of-messages":
                return self._roll("message", reading.number) < 0.5
            case "30%-of-calls":
                return luck < 0.3
            case "90%-of-calls":
                return luck < 0.9
        return True
