"""The list of handlers says which of them work, and where."""

import pytest

from broker import Reject, Unavailable
from broker.cli.main import main
from tests.support.waiting import wait_until


def describe(site):
    [handler] = site.get("handlers")["items"]
    return handler


@pytest.mark.parametrize(
    ("payload", "error"),
    [(b"0", "no database"), (b"-1", "below zero"), (b"text", "invalid message")],
)
def test_handler_whose_calls_fail_is_not_active(site, payload, error):
    failures = {0: Unavailable("no database"), -1: Reject("below zero")}

    @site.broker.on("readings")
    async def save(value: int):
        if value in failures:
            raise failures[value]

    wait_until(lambda: site.get("handlers")["items"] and describe(site)["state"] == "active")
    site.publish_all(["readings"], payload, qos=1)
    wait_until(lambda: describe(site)["state"] == "failing", lambda: describe(site))
    assert error in describe(site)["last_error"]["text"]
    assert [(each["client_id"], each["state"]) for each in describe(site)["workers"]] == [(None, "failing")]
    failures.clear()
    site.publish_all(["readings"], b"1", qos=1)
    wait_until(lambda: describe(site)["state"] == "active" and not describe(site)["lag"])
    assert error in describe(site)["last_error"]["text"]
    site.log.lines.clear()


def test_dead_letter_queue_names_the_queue_of_its_letters(site, capsys):
    long_name = "q" * 255
    for name in ("sms", long_name, "plain.dead"):
        site.publish_all([f"$queue/{name}"], qos=1)
    for name in ("sms", long_name):
        site.reject_all(name, "workers", 1)
        assert site.request("DELETE", f"queues/{name}")[0] == 204
        assert site.get(f"queues/{name[:250]}.dead")["dead_letters_of"] == name
        assert site.get(f"dead-letters/{name}")["total"] == 1
    assert site.get("queues/plain.dead")["dead_letters_of"] is None
    assert main(["ctl", "--url", str(site.http_port), "dead", "sms.dead"]) == 0
    assert "pybroker ctl dead sms`" in capsys.readouterr().out
