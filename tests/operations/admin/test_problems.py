"""The list of current problems in /status."""

import pytest

from broker.core.service import Problem
from broker.operations.admin import problems
from broker.operations.sys_topics import SysTopics
from tests.support.peer import Peer
from tests.support.waiting import wait_until


def texts(site):
    return [each["text"] for each in site.get("status")["problems"]]


def test_expected_drop_is_no_problem(site):
    site.connect("away", "news", offline=True)
    site.publish_all(["news"], qos=1, properties={"message_expiry_interval": 1})
    wait_until(lambda: site.get("status")["drops"], "the expiry")
    assert texts(site) == []


def test_service_adds_its_problems(site, monkeypatch):
    monkeypatch.setattr(SysTopics, "problems", lambda self: [Problem("it is down", "topics")])
    assert site.get("status")["problems"] == [{"text": "it is down", "page": "topics", "names": []}]


@pytest.mark.parametrize("event", ["drop", "refusal"])
def test_recent_event_is_a_problem_for_a_while(start, monkeypatch, event):
    site = start("limits.maximum_queued_messages=1", "limits.zero_length_client_id=false")
    if event == "drop":
        site.connect("away", "news", offline=True)
        site.publish_all(["news"] * 2, qos=1)
    else:

        async def connect():
            await Peer(site.broker).connect("")

        site.run(connect())
    [text] = texts(site)
    assert ("limits.maximum_queued_messages = 1" if event == "drop" else "clients were refused") in text
    monkeypatch.setattr(problems, "RECENT_SECONDS", 0)
    assert texts(site) == []
