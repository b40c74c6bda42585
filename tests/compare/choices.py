"""What a site consists of: one value for each choice, picked independently.

A site is written as `NAME=VALUE` for each choice that does not have its first, plainest value.
"""

import random
from collections import defaultdict
from typing import NamedTuple

# The guises of an outage, and of a bad message. A number is an HTTP status.
LINK_GUISES = ("cut", "silent", "flapping")
DATA_ERRORS = ("KeyError", "JSONDecodeError", "AttributeError")
CALL_GUISES = ("ConnectionError", "TimeoutError", "Unavailable", "hang", *DATA_ERRORS, "RuntimeError")
CALL_GUISES += ("400", "404", "500", "503")
BAD_CALLS = ("KeyError", "KeyError", "ValueError", "RuntimeError", "TimeoutError", "400", "504", "Reject")
HTTP_GUISES = ("503", "cut", "hang", "ConnectionError", "302", "400", "401", "403", "404", "413", "429")
HTTP_GUISES += ("500", "500", "502", "504")
BAD_REQUESTS = ("400", "404", "413", "422", "500", "500", "504")
SQL_GUISES = ("SQLITE_BUSY", "SQLITE_FULL", "SQLITE_IOERR", "SQLITE_READONLY", "SQLITE_ERROR", "hang")
BAD_ROWS = ("SQLITE_CONSTRAINT_CHECK", "SQLITE_CONSTRAINT_FOREIGNKEY", "SQLITE_ERROR")
READER_GUISES = (*LINK_GUISES, "cut", "hang")


class Consumer(NamedTuple):
    weight: int
    outages: tuple
    bad_messages: tuple = ()


CONSUMERS = {
    "handler": Consumer(3, CALL_GUISES, BAD_CALLS),
    "handler-plain": Consumer(1, CALL_GUISES, BAD_CALLS),
    "handler-batch": Consumer(1, CALL_GUISES, BAD_CALLS[:-1]),  # Reject would discard the whole batch
    "handler-remote": Consumer(2, CALL_GUISES + LINK_GUISES * 2, BAD_CALLS),
    "handler-results": Consumer(1, READER_GUISES),
    "session": Consumer(2, READER_GUISES),
    "session-3.1.1": Consumer(2, READER_GUISES),
    "shared": Consumer(1, READER_GUISES),
    "group": Consumer(1, (*READER_GUISES, "ConnectionError"), ("KeyError",)),
    "group-embedded": Consumer(1, ("ConnectionError", "hang"), ("KeyError",)),
    "group-remote": Consumer(1, (*LINK_GUISES, "ConnectionError", "hang"), ("KeyError",)),
    "webhook": Consumer(4, HTTP_GUISES, BAD_REQUESTS),
    "forward": Consumer(2, SQL_GUISES, BAD_ROWS),
    "follower": Consumer(2, CALL_GUISES, BAD_CALLS),
    "bridge-out": Consumer(2, LINK_GUISES),
    "bridge-in": Consumer(1, LINK_GUISES),
}

# Each value with its weight. The values of `outage` and `bad_as` depend on the consumer.
CHOICES = {
    "consumer": {name: consumer.weight for name, consumer in CONSUMERS.items()},
    "call_seconds": {"0": 3, "0.1": 3, "2": 1},
    # Traffic
    "source": {"mqtt5": 3, "mqtt3": 3, "publish": 1, "publish-without-qos": 1},
    "qos": {"1": 5, "2": 2, "0": 1, "mixed": 2},
    "topics": {"1": 3, "2": 1, "3": 2, "6": 2, "30": 1, "ever-new": 1},
    "heartbeat": {"no": 3, "yes": 1},
    "period": {"10": 2, "3": 2, "120": 1},
    "burst": {"0": 10, "300": 5, "1200": 1},
    "retain": {"no": 3, "yes": 2},
    "expiry": {"no": 3, "yes": 1},
    "bytes": {"20": 6, "1000": 2, "12000": 4, "100000": 1},
    "falls_silent": {"no": 2, "yes": 1},
    "forgotten_session": {"no": 4, "yes": 1},
    "settings": {"default": 8, "no-store": 1, "small-limits": 1},
    # Trouble
    "outage": {},
    "reach": {"all": 5, "one-topic": 1, "half-of-messages": 1, "30%-of-calls": 1, "90%-of-calls": 1},
    "begins": {"60": 3, "0": 1},
    "lasts": {"150": 3, "10": 1, "60": 2, "300": 3, "1200": 2, "3600": 1},
    "bad": {"none": 8, "one": 3, "every-tenth": 1, "run-of-30": 1, "run-of-100": 1, "one-topic": 1},
    "bad_as": {},
    "uplink": {"steady": 4, "flapping": 1},
    "volume": {"roomy": 7, "nearly-full": 1, "full": 2},
    "restart": {"no": 5, "stop-during": 1, "kill-during": 2, "stop-after": 1, "kill-after": 1},
    "luck": dict.fromkeys(map(str, range(100)), 1),
}


def list_values(name, consumer):
    """Return the values of a choice, each as often as its weight."""
    guises = CONSUMERS[consumer]
    if name == "outage":
        return ["none"] * (len(guises.outages) // 3 + 1) + list(guises.outages)
    if name == "bad_as":
        return list(guises.bad_messages or ["none"])
    return [value for value, weight in CHOICES[name].items() for _ in range(weight)]


def make_plain(consumer):
    return {name: list_values(name, consumer)[0] for name in CHOICES} | {"consumer": consumer}


def find_idle_choices(site):
    """Yield the choices that mean nothing beside the others."""
    if not CONSUMERS[site["consumer"]].bad_messages:
        yield "bad"
    if site["bad"] == "none" or not CONSUMERS[site["consumer"]].bad_messages:
        yield "bad_as"
    if site["outage"] in ("none", *LINK_GUISES):
        yield "reach"
    if site["source"] == "publish-without-qos":
        yield "qos"
    if site["bytes"] == "100000":  # it would take too long
        yield "burst"
    if site["source"] == "mqtt3":
        yield "expiry"
    if site["consumer"] == "follower":  # its messages have no topic of their own
        yield from ("retain", "forgotten_session")
    if site["settings"] == "no-store":
        yield from ("volume", "restart")


def simplify(site):
    plain = make_plain(site["consumer"])
    return site | {name: plain[name] for name in find_idle_choices(site)}


def generate(seed, consumers):
    """Yield sites without end.

    Each consumer draws each choice from a shuffled deck of its own. So it meets all values soon, which
    dice would leave to chance.
    """
    chance = random.Random(seed)
    decks = defaultdict(list)

    def draw(deck, values):
        if not decks[deck]:
            decks[deck] = chance.sample(values, len(values))
        return decks[deck].pop()

    while True:
        consumer = draw("consumer", [name for name in consumers for _ in range(CONSUMERS[name].weight)])
        site = {name: draw((consumer, name), list_values(name, consumer)) for name in CHOICES}
        yield simplify(site | {"consumer": consumer})


def describe(site):
    plain = make_plain(site["consumer"]) | {"consumer": None}
    return " ".join(f"{name}={value}" for name, value in site.items() if value != plain[name])


def check_choice(name, value, consumers=CONSUMERS):
    """Raise ValueError unless one of the *consumers* can have that value."""
    if name not in CHOICES:
        raise ValueError(f"unknown choice {name!r}; the choices are {', '.join(CHOICES)}")
    values = dict.fromkeys(each for consumer in consumers for each in list_values(name, consumer))
    if value not in values:
        subject = (
            f" for consumer={consumers[0]}" if len(consumers) == 1 and name in ("outage", "bad_as") else ""
        )
        raise ValueError(f"{name} cannot be {value!r}{subject}; its values are {', '.join(values)}")


def parse(text):
    """Return the site that `describe` has written. Raise ValueError."""
    given = dict(word.partition("=")[::2] for word in text.split())
    consumer = given.get("consumer", "handler")
    check_choice("consumer", consumer)
    for name, value in given.items():
        check_choice(name, value, [consumer])
    return simplify(make_plain(consumer) | given)
