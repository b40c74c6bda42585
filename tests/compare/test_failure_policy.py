"""A failing message stops nothing, and an outage loses nothing, whatever consumes the messages."""

import pytest

from tests.compare import choices

pytestmark = pytest.mark.xdist_group("failure policy")

CONSUMERS = ("handler", "webhook", "forward", "follower")
# How each trouble looks to these consumers. None means that it cannot happen to that one.
DOWN = ("ConnectionError", "503", "SQLITE_BUSY", "ConnectionError")
ERROR_PAGE = ("JSONDecodeError", "500", "SQLITE_ERROR", "JSONDecodeError")
REFUSED = ("400", "403", "SQLITE_READONLY", "400")
UNKNOWN = ("RuntimeError", "404", "SQLITE_IOERR", "RuntimeError")
SLOW = ("TimeoutError", "504", "hang", "TimeoutError")
TOO_LARGE = (None, "413", None, None)
BUG = ("KeyError", "500", "SQLITE_CONSTRAINT_FOREIGNKEY", "KeyError")
OWN_ERROR = ("RuntimeError", "404", None, "RuntimeError")
TIMEOUT = ("TimeoutError", "504", None, "TimeoutError")
BAD_REQUEST = ("400", "413", None, "400")
REJECTED = ("Reject", "422", "SQLITE_CONSTRAINT_CHECK", "Reject")

TABLE = [  # the outage, the error of the bad messages, and the rest of the site
    (DOWN, None, "topics=3 lasts=3600"),
    (DOWN, None, "topics=6 heartbeat=yes lasts=300"),
    (DOWN, None, "reach=half-of-messages lasts=300"),
    (ERROR_PAGE, None, "topics=6 period=3"),
    (ERROR_PAGE, None, "lasts=300"),
    (ERROR_PAGE, None, "topics=2 lasts=300 restart=kill-during"),
    *((ERROR_PAGE, None, f"call_seconds=2 period=3 luck={luck}") for luck in range(3)),
    (REFUSED, None, "topics=6 lasts=1200"),
    (UNKNOWN, None, "topics=3 lasts=3600"),
    (UNKNOWN, None, "lasts=300"),
    (SLOW, None, "lasts=3600"),
    (TOO_LARGE, None, "lasts=300"),
    ((None, "500", "SQLITE_ERROR", "500"), None, "reach=90%-of-calls lasts=300"),
    ((None, "500", "SQLITE_ERROR", "500"), None, "reach=half-of-messages lasts=300"),
    ((None, "500", "SQLITE_ERROR", "500"), None, "topics=2 reach=one-topic lasts=300"),
    *((None, bad, "bad=one") for bad in (BUG, OWN_ERROR, TIMEOUT, BAD_REQUEST, REJECTED)),
    *((None, bad, "bad=one topics=3") for bad in (BUG, TIMEOUT)),
    (None, BUG, "bad=every-tenth topics=2"),
    (None, BUG, "bad=one-topic topics=3"),
    (None, BUG, "bad=run-of-30 call_seconds=2"),
    (None, OWN_ERROR, "bad=run-of-30"),
    (None, BUG, "bad=run-of-100"),
    (None, OWN_ERROR, "bad=run-of-100"),
    (DOWN, BUG, "bad=one lasts=300"),
    (("KeyError", "500", None, None), None, "topics=6 reach=half-of-messages burst=300 lasts=60"),
    (ERROR_PAGE, BUG, "bad=one begins=0 falls_silent=yes"),
]


def list_sites():
    for outage, bad, rest in TABLE:
        for index, consumer in enumerate(CONSUMERS):
            guises = {name: each[index] for name, each in {"outage": outage, "bad_as": bad}.items() if each}
            if None not in guises.values():
                yield " ".join([f"consumer={consumer}", *map("=".join, guises.items()), rest])


@pytest.mark.parametrize("site", list(list_sites()))
def test_every_good_message_arrives(run_job, site):
    figures = run_job("play", site=choices.parse(site))
    assert figures["notes"] == []
    assert figures["good"] > 5
    assert {name: figures[name] for name in ("undelivered", "stuck", "stale") if figures[name]} == {}
    assert figures["repeats"] <= 2


@pytest.mark.parametrize("site", ["consumer=webhook outage=403", "consumer=follower outage=KeyError"])
def test_looking_ahead_does_not_flood_a_failing_service(run_job, site):
    figures = run_job("play", site=choices.parse(f"{site} lasts=3600"))
    probes = 3600 / (30 if "webhook" in site else 4)
    assert figures["undelivered"] == 0
    assert figures["calls"] < 2.5 * (figures["good"] + probes)


def test_stop_takes_the_acknowledgements_that_have_arrived(run_job):
    figures = run_job("play", site=choices.parse("consumer=handler-remote topics=6 restart=stop-during"))
    assert figures["good"] > 5
    assert (figures["undelivered"], figures["repeats"]) == (0, 0)
