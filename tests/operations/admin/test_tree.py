"""The routes behind the topic tree."""

import pytest

TOPICS = ["a", "a/b", "a/b/c", "a/d", "a/", "ab/c", "/x", "$app/1"]


@pytest.fixture
def site(start):
    site = start("protocol.dollar_topics=$app/")
    site.publish_all(TOPICS, retain=True)
    return site


@pytest.mark.parametrize(
    ("query", "levels", "remaining"),
    [
        ({}, [("", 1, False), ("a", 4, True), ("ab", 1, False)], 0),
        ({"offset": 1, "limit": 1}, [("a", 4, True)], 1),
        ({"prefix": "a/"}, [("", 0, True), ("b", 1, True), ("d", 0, True)], 0),
        ({"prefix": "/"}, [("x", 0, True)], 0),
        ({"prefix": "a/", "filter": "+/+/c"}, [("b", 1, False)], 0),
        ({"filter": "$app/#"}, [("$app", 1, False)], 0),
        ({"prefix": "missing/"}, [], 0),
    ],
)
def test_levels(site, query, levels, remaining):
    result = site.get("retained-tree", **query)
    assert [(each["name"], each["below"], bool(each["message"])) for each in result["items"]] == levels
    assert result["remaining"] == remaining


@pytest.mark.parametrize(
    ("method", "path"),
    [
        ("GET", "retained-tree?prefix=a"),
        ("GET", "retained-tree?prefix=%2B/"),
        ("DELETE", "retained"),
        ("DELETE", "retained?filter=a%23"),
    ],
)
def test_invalid_request(site, method, path):
    assert site.request(method, path)[0] == 400


def test_delete_by_filter(site, monkeypatch):
    monkeypatch.setattr("broker.operations.admin.tree.MAX_DELETIONS", 3)
    site.connect("away", "a/d", offline=True)
    queued = site.get("sessions/away")["queued"]
    results = [site.request("DELETE", "retained?filter=a/%23")[1] for _ in range(2)]
    assert results == [{"deleted": 3, "more": True}, {"deleted": 2, "more": False}]
    assert site.column("retained", "topic") == ["ab/c", "/x", "$app/1"]
    assert site.get("sessions/away")["queued"] == queued + 1


def test_whole_live_payloads_are_kept_within_a_limit(site, monkeypatch):
    monkeypatch.setattr("broker.operations.admin.traffic.MAX_WHOLE_BYTES", 2500)
    site.get("topics")
    site.publish_all(["1", "2", "3"], b"x" * 1000)
    assert site.get("topics/3")["payload"] == "x" * 1000
    assert site.request("GET", "topics/1")[0] == 404
    site.advance(10)
    assert site.request("GET", "topics/3")[0] == 404
