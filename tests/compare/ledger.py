"""What happened to a site's messages, and when one version has done worse than another."""

from typing import NamedTuple


class Figure(NamedTuple):
    """A figure is worse if it exceeds `factor * old + slack`."""

    meaning: str
    factor: float = 1.1
    slack: int = 0
    is_price: bool = False  # it may rise if more messages arrive in return

    def is_worse(self, old, new):
        return new > self.factor * old + self.slack


FIGURES = {
    "errors": Figure("errors that ended a part of the site"),
    "lost": Figure("acknowledged good messages that never arrived"),
    "missing": Figure("lost messages that are no dead letters, and do not wait on a stuck topic"),
    "undelivered": Figure("good messages that never arrived, acknowledged or not", slack=3),
    "refused": Figure("good messages that the publisher could not hand over"),
    "stuck": Figure("topics on which a new message does not arrive in the end"),
    "stale": Figure("topics on which the consumer ends with an old value"),
    "retained": Figure("old or absent retained values, after a restart and in the end"),
    "live": Figure("QoS 0 messages lost between the publisher and a bystander", slack=4),
    "twice": Figure("messages that arrived twice at QoS 2"),
    "overtaken": Figure("messages that first arrived after a later one of their topic", 1.5, 3, True),
    "repeats": Figure("repeated deliveries", 1.5, 10, True),
    "delay": Figure("seconds that the slowest message took, apart from the trouble", 2, 60, True),
    "calls": Figure("calls to the consumer's dependency", 3, 50, True),
}
FAILURES = ("errors", "lost", "stuck")


class Ledger:
    def __init__(self, story):
        self.story = story
        self.acknowledged = set()
        self.refused = set()
        self.dead = set()
        self.arrivals = []  # of numbers, with their times
        self.old_retained = 0
        self.live_sent = 0
        self.live_arrived = 0
        self.first_open = 0  # earlier messages are no longer awaited

    def _find_good(self):
        return {each.number for each in self.story.readings if not each.is_bad}

    def find_open(self):
        settled = self.refused | self.dead | {number for number, _ in self.arrivals}
        return {number for number in self._find_good() - settled if number >= self.first_open}

    def _find_last(self, numbers):
        return {self.story.readings[number].topic: number for number in numbers}

    def _count_older(self, found, wanted):
        last = self._find_last(found)
        return sum(last.get(topic, -1) < number for topic, number in self._find_last(sorted(wanted)).items())

    def check_retained(self, numbers, acknowledged):
        """Note which messages a subscriber has got that came after the *acknowledged* ones."""
        self.old_retained += self._count_older(numbers, acknowledged)

    def count(self, stuck_topics=()):
        story = self.story
        good = self._find_good()
        arrivals = [(number, seconds) for number, seconds in self.arrivals if number in good]
        first_times = {}
        for number, seconds in arrivals:
            first_times.setdefault(number, seconds)
        lost = (good & self.acknowledged) - first_times.keys()
        last = self._find_last(sorted(first_times))
        topics = {number: story.readings[number].topic for number in lost}
        waiting = {
            each for each, topic in topics.items() if topic in stuck_topics and each > last.get(topic, -1)
        }
        delays = [when - max(story.ends, story.readings[each].seconds) for each, when in first_times.items()]
        repeats = len(arrivals) - len(first_times)
        return {
            "good": len(good),
            "lost": len(lost),
            "missing": len(lost - self.dead - waiting),
            "undelivered": len(good - first_times.keys()),
            "refused": len(good & self.refused),
            "stuck": len(stuck_topics),
            "stale": self._count_older([number for number, _ in arrivals], good & self.acknowledged),
            "retained": self.old_retained,
            "live": self.live_sent - self.live_arrived,
            "overtaken": self._count_overtaken(first_times),
            "twice": repeats * (story.site["qos"] == "2" and story.site["consumer"].startswith("session")),
            "repeats": repeats,
            "delay": round(max([0, *delays])),
            "calls": story.calls.total(),
        }

    def _count_overtaken(self, numbers):
        newest = {}
        count = 0
        for number in numbers:
            topic = self.story.readings[number].topic
            count += number < newest.get(topic, -1)
            newest[topic] = max(number, newest.get(topic, -1))
        return count


def find_worse(old, new):
    """Return the names of the figures by which *new* is worse."""
    if "good" not in old or "good" not in new:  # a play that has broken off has no other figures
        return ["errors"] if "good" in old else []
    delivers_more = new["undelivered"] < old["undelivered"]
    return [
        name
        for name, figure in FIGURES.items()
        if figure.is_worse(old[name], new[name]) and not (figure.is_price and delivers_more)
    ]


def has_failed(figures):
    return any(figures.get(name) for name in FAILURES)
