"""What the dashboard needs from the API to act on exactly the thing that it shows."""

import json
from urllib.parse import quote

import pytest

from tests.auth.support import entry
from tests.operations.admin.support import TOKEN
from tests.support.peer import Peer

READ_TOKEN = "a-token-that-only-reads"
READER = {"Authorization": f"Bearer {READ_TOKEN}"}
LONG_NAME = "😀" * 2000


def enclose(site, method, target, body=None, headers=None):
    envelope = {"method": method, "target": target, "body": json.dumps(body) if body else ""}
    return site.request("POST", "requests", envelope, headers)


def test_envelope_carries_a_name_that_fits_no_url(site):
    site.connect(LONG_NAME)
    target = f"clients/{quote(LONG_NAME)}"
    assert enclose(site, "GET", target)[1]["client_id"] == LONG_NAME
    assert enclose(site, "GET", f"clients?search={quote(LONG_NAME)}")[1]["items"]
    assert enclose(site, "POST", "publish", {"topic": "a"}) == (200, {"matched": False})
    assert [enclose(site, "DELETE", target)[0] for _ in range(2)] == [204, 404]


@pytest.mark.parametrize(
    ("method", "target", "status"),
    [("POST", "requests", 400), ("GET", "nothing", 404), ("GET", "reload", 405), ("GET", "clients/é", 400)],
)
def test_envelope_refuses_a_bad_request(site, method, target, status):
    assert enclose(site, method, target)[0] == status


def test_envelope_needs_the_token_of_its_request(start):
    site = start(f"http.token={TOKEN}", f"http.read_token={READ_TOKEN}")
    site.connect("c")
    assert enclose(site, "GET", "clients/c", headers={})[0] == 401
    assert enclose(site, "GET", "clients/c", headers=READER)[0] == 200
    assert enclose(site, "DELETE", "clients/c", headers=READER)[0] == 403
    assert enclose(site, "POST", "publish", {"topic": "a"}, headers=READER)[0] == 403


def test_only_the_full_token_sees_a_refused_user_name(start, tmp_path, caplog):
    (tmp_path / "passwords").write_text(entry("ann"))
    site = start(f"auth.password_file={tmp_path}/passwords", f"http.read_token={READ_TOKEN}")

    async def connect():
        await Peer(site.broker).connect("c", user_name="misplaced-secret", password=b"ann")

    site.run(connect())
    assert site.get("devices/c")["refused_user_name"] == "misplaced-secret"
    for target in ("devices", "devices/c", "refusals", "status", "capacity", "explain?client=c"):
        for status, answer in (
            site.request("GET", target, headers=READER),
            enclose(site, "GET", target, headers=READER),
        ):
            assert status == 200 and "misplaced" not in json.dumps(answer)
    assert "misplaced" not in caplog.text


def test_long_topics_stay_whole_within_a_budget(site):
    site.get("topics")
    names = [f"{'x' * 60_000}{number}" for number in range(100)]
    site.publish_all(names)
    seen = site.get("topics")
    assert seen["overflowed"]
    for key in ("topics", "tail"):
        assert [each["topic"] for each in seen[key]] == names[-17:]


@pytest.fixture
def failed(site):
    """A broker whose queue `mail` has four dead letters."""
    site.publish_all(["$queue/mail"] * 4, b"x" * 1000, qos=1)
    site.reject_all("mail", "mailers", 4)
    return site


def test_one_dead_letter_is_read_whole_and_deleted(failed):
    page = failed.get("dead-letters/mail", limit=1)
    assert (page["total"], page["items"][0]["truncated"]) == (4, True)
    (letter,) = failed.get("dead-letters/mail", index=3, consumer="$share/mailers")["items"]
    assert (letter["index"], letter["payload"]) == (3, "x" * 1000)
    assert failed.request("DELETE", "dead-letters/mail?index=3&consumer=other")[0] == 404
    assert failed.request("DELETE", "dead-letters/mail?index=3") == (200, {"deleted": 1})
    for method in ("GET", "DELETE"):
        assert failed.request(method, "dead-letters/mail?index=3")[0] == 404
    assert sorted(failed.column("dead-letters/mail", "index")) == [1, 2, 4]
    assert failed.request("POST", "dead-letters/mail", {"index": 1}) == (200, {"retried": 1})


@pytest.mark.parametrize(
    ("target", "deleted"),
    [
        ("dead-letters/mail", 4),
        ("dead-letters/mail?index=2", 1),
        ("dead-letters/mail?limit=3", 3),
        ("dead-letters/mail?consumer=$share/mailers&limit=2", 2),
        ("queue-messages/mail.dead", 4),
    ],
)
def test_deleting_dead_letters_is_no_problem(failed, target, deleted):
    assert failed.request("DELETE", target) == (200, {"deleted": deleted})
    assert failed.get("dead-letters/mail")["total"] == 4 - deleted
    assert not [each for each in failed.get("status")["problems"] if "deleted" in each["text"]]


def test_one_of_many_stored_dead_letters_is_deleted_from_a_full_queue(start, tmp_path):
    site = start(f"store.path={tmp_path}/broker.db", "queues.maximum_messages=600")
    site.publish_all(["$queue/mail"] * 600, b"x" * 1000, qos=1)
    for _ in range(60):
        site.reject_all("mail", "mailers", 10)
    assert site.request("DELETE", "dead-letters/mail?index=599") == (200, {"deleted": 1})
    assert sorted(site.column("dead-letters/mail", "index")) == [*range(1, 599), 600]
