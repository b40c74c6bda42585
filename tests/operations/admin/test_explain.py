import random
from contextlib import closing
from unittest import mock

import pytest

from broker import HookBase
from broker.packet.packets import Publish
from tests.conformance.client import Raw
from tests.conformance.transports import Tcp
from tests.support.peer import Peer


def explain(site, topic, **query):
    """Return the verdict, and the text of each finding other than "ok" by its code."""
    result = site.get("explain", client="c", topic=topic, **query)
    findings = [each for each in result["findings"] if each["level"] != "ok"]
    assert all(each["advice"] for each in findings)
    return result["verdict"], {each["code"]: each["text"] for each in findings}


class HideSecrets(HookBase):
    def can_read(self, client_id, topic_name):
        return topic_name != "secret"


@pytest.mark.parametrize(
    ("topic_filter", "options", "topic", "verdict", "codes"),
    [
        ("a/+", {}, "a/b", "yes", []),
        ("a/+", {}, "b", "no", ["no_matching_filter"]),
        ("#", {}, "secret", "no", ["not_authorized"]),
        ("a", {"offline": True}, "a", "later", ["offline"]),
        ("a", {"offline": True, "qos": 0}, "a", "no", ["offline"]),
        ("a", {"maximum_packet_size": 209}, "a", "yes", []),
        ("a", {"maximum_packet_size": 208}, "a", "no", ["packet_too_large"]),
        ("$share/g/a", {}, "a", "yes", ["shared"]),
        ("$stream/@earliest/a", {}, "a", "yes", []),
        ("$queue/jobs", {}, "shop/1", "yes", []),
        ("$queue/other", {}, "shop/1", "no", ["no_matching_filter"]),
        ("$queue/jobs", {"offline": True}, "$queue/jobs", "later", ["offline"]),
    ],
)
def test_verdict_predicts_the_delivery(start, topic_filter, options, topic, verdict, codes):
    site = start("queues.rules=shop/+=jobs", hooks=[HideSecrets()])
    peer = site.connect("c", topic_filter, **options)
    actual, findings = explain(site, topic, size=200)
    assert (actual, list(findings)) == (verdict, codes)
    site.publish(topic, bytes(200), qos=1)
    if options.get("offline"):
        peer = site.connect("c")
    site.run(peer.expect_nothing() if verdict == "no" else peer.expect(Publish))


def test_unknown_client_and_near_misses(site):
    assert "no_session" in explain(site, "a")[1]
    site.connect("c", "Room/+", "/hall", "+/uptime", "garden")
    hints = {"room/1": "case", "hall": "slashes", "$SYS/uptime": "begin with $", "garden/a": "further levels"}
    for topic, hint in hints.items():
        assert hint in explain(site, topic)[1]["no_matching_filter"]


@pytest.mark.parametrize(("drops", "expected"), [("false", "later"), ("true", "no")])
def test_slow_client_then_full_queue(start, drops, expected):
    site = start("limits.maximum_queued_messages=2", f"limits.drop_beyond_count={drops}")
    site.connect("c", "a", receive_maximum=1)
    site.publish_all("aa", qos=1)
    verdict, findings = explain(site, "a")
    assert verdict == "later" and "1 message unacknowledged and 1 queued" in findings["slow_client"]
    site.publish("a", qos=1)
    verdict, findings = explain(site, "a")
    assert verdict == expected and "limits.maximum_queued_messages = 2" in findings["queue_full"]


def test_earlier_drops_are_reported(site):
    site.connect("c", "#", offline=True)
    site.publish_all("aa", qos=1, properties={"message_expiry_interval": 30})
    site.advance(60)
    site.connect("c", maximum_packet_size=200)
    site.publish("a", bytes(300))
    verdict, findings = explain(site, "a")
    assert (verdict, list(findings)) == ("yes", ["expired", "packet_too_large"])
    assert "2 messages" in findings["expired"]
    assert explain(site, "b") == ("yes", {})


def test_acl_and_reload(start, tmp_path):
    acl = tmp_path / "acl"
    acl.write_text("topic read other\n")
    site = start(f"acl.file={acl}")
    site.connect("c", "#")
    site.run(site.connect("writer").publish("a", qos=1))
    verdict, findings = explain(site, "a")
    assert (verdict, list(findings)) == ("no", ["not_authorized", "refused"])
    assert "'writer'" in findings["refused"]

    acl.write_text("topic read a\nnonsense\n")
    status, body = site.request("POST", "reload")
    assert status == 422 and str(acl) in body["error"]
    assert explain(site, "a")[0] == "no"
    acl.write_text("topic read a\n")
    assert site.request("POST", "reload")[0] == 200
    assert explain(site, "a")[0] == "yes"


def test_last_refusal_is_explained(start):
    site = start("auth.anonymous=never")

    async def connect():
        for client_id in ("display", *map(str, range(60))):
            await Peer(site.broker).connect(client_id)

    site.run(connect())
    refusal, _ = site.get("explain", client="display", topic="t")["findings"]
    assert refusal["code"] == "connection_refused" and 'auth.anonymous = "never"' in refusal["text"]


def test_member_that_an_earlier_release_admitted_at_qos_0(start):
    site = start()
    site.connect("w", "$share/g/t")
    assert site.get("explain", client="w", topic="t")["verdict"] == "yes"
    with mock.patch("broker.queues.provider.would_lose_jobs", return_value=False):
        site.run(site.broker.subscribe_client("w", "$share/g/$queue/jobs", qos=0))
    answer = site.get("explain", client="w", topic="$queue/jobs")
    assert answer["verdict"] == "no" and "Subscribe with QoS 1" in str(answer)


def test_member_that_is_denied_its_group(start, tmp_path):
    rules = tmp_path / "rules.acl"
    rules.write_text("topic $queue/jobs")
    site = start(f"acl.file={rules}")
    site.connect("w", "$share/g/$queue/jobs")
    assert site.get("explain", client="w", topic="$queue/jobs")["verdict"] == "yes"
    rules.write_text("topic $queue/jobs\ntopic deny $share/#")
    assert site.request("POST", "reload", {})[0] < 300
    answer = site.get("explain", client="w", topic="$queue/jobs")
    assert answer["verdict"] == "no" and "may not be in group 'g'" in str(answer)


@pytest.mark.parametrize("ban", [{"user_name": "ann"}, {"client_id": "display"}, {"address": "127.0.0.1"}])
@pytest.mark.parametrize("topic", ["", "news"])
def test_banned_client_is_promised_nothing(site, ban, topic):
    with closing(Raw(Tcp(site.broker.addresses[1], rng=random.Random(0)), 5)) as client:
        client.connect("display", user_name="ann", clean_start=False, session_expiry_interval=600)
        client.subscribe("news", qos=1)
        site.run(site.broker.ban(**ban))
    site.wait_gone("display")
    answer = site.get("explain", client="display", topic=topic)
    assert answer["verdict"] == "no"
    assert "locked_out" in [each["code"] for each in answer["findings"]]
    assert not [each for each in answer["findings"] if "Reconnect" in each["advice"]]
    assert [(each["kind"], each["name"]) for each in answer["names"][:2]] == [
        ("client", "display"),
        ("user", "ann"),
    ]
