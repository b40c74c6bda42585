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


def position_of(site, index):
    items = site.get("dead-letters/mail", limit=1000)["items"]
    return next(each["position"] for each in items if each["index"] == index)


def fail_job(site, payload):
    site.publish_all(["$queue/mail"], payload, qos=1)
    site.reject_all("mail", "mailers", 1)


def test_one_dead_letter_is_read_whole_and_deleted(failed):
    page = failed.get("dead-letters/mail", limit=1)
    assert (page["total"], page["items"][0]["truncated"]) == (4, True)
    position = position_of(failed, 3)
    (letter,) = failed.get("dead-letters/mail", position=position)["items"]
    assert (letter["index"], letter["payload"]) == (3, "x" * 1000)
    assert failed.request("DELETE", f"dead-letters/mail?position={position}") == (200, {"deleted": 1})
    for method in ("GET", "DELETE"):
        assert failed.request(method, f"dead-letters/mail?position={position}")[0] == 404
    assert failed.request("POST", "dead-letters/mail", {"position": position})[0] == 404
    assert failed.column("dead-letters/mail", "index") == [1, 2, 4]
    assert failed.request("POST", "dead-letters/mail", {"index": 1}) == (200, {"retried": 1})


@pytest.mark.parametrize("method", ["POST", "DELETE"])
def test_position_tells_dead_letters_with_the_same_index_apart(site, method):
    for payload in ("first", "second"):
        site.request("DELETE", "queues/mail")
        fail_job(site, payload)
    first, second = site.get("dead-letters/mail")["items"]
    assert first["index"] == second["index"]
    assert site.get("dead-letters/mail", position=second["position"])["items"] == [second]
    if method == "POST":
        site.request(method, "dead-letters/mail", {"position": second["position"]})
    else:
        site.request(method, f"dead-letters/mail?position={second['position']}")
    assert site.column("dead-letters/mail", "payload") == ["first"]


@pytest.mark.parametrize(
    ("meanwhile", "deleted"), [("queues/other", 4), ("dead-letters/mail", 0), ("queues/mail.dead", 0)]
)
def test_deletion_before_the_end_spares_later_dead_letters(failed, meanwhile, deleted):
    end = failed.get("dead-letters/mail", limit=1)["end"]
    failed.request("DELETE", meanwhile)
    fail_job(failed, "unseen")
    assert failed.request("DELETE", f"dead-letters/mail?before={end}") == (200, {"deleted": deleted})
    assert failed.column("dead-letters/mail", "payload") == ["unseen"]


def test_end_of_a_queue_without_dead_letters_spares_the_first(site):
    site.publish_all(["$queue/mail"], qos=1)
    end = site.get("dead-letters/mail")["end"]
    site.reject_all("mail", "mailers", 1)
    assert site.request("DELETE", f"dead-letters/mail?before={end}") == (200, {"deleted": 0})


@pytest.mark.parametrize("query", ["position=3", "before=3", "position=a-1,a-2", "position=a-1&before=a-2"])
def test_bad_position_deletes_nothing(failed, query):
    assert failed.request("DELETE", f"dead-letters/mail?{query}")[0] == 400
    assert failed.get("dead-letters/mail")["total"] == 4


@pytest.mark.parametrize(
    ("target", "deleted"),
    [
        ("dead-letters/mail", 4),
        ("dead-letters/mail?position={}", 1),
        ("dead-letters/mail?before={}", 3),
        ("queue-messages/mail.dead", 4),
    ],
)
def test_deleting_dead_letters_is_no_problem(failed, target, deleted):
    assert failed.request("DELETE", target.format(position_of(failed, 4))) == (200, {"deleted": deleted})
    assert failed.get("dead-letters/mail")["total"] == 4 - deleted
    assert not [each for each in failed.get("status")["problems"] if "deleted" in each["text"]]


def test_problem_about_a_dead_letter_ends_with_that_letter(failed):
    def is_listed():
        return any("it is kept in" in each["text"] for each in failed.get("status")["problems"])

    failed.request("DELETE", f"dead-letters/mail?position={position_of(failed, 1)}")
    assert is_listed()
    failed.request("DELETE", f"dead-letters/mail?position={position_of(failed, 4)}")
    assert not is_listed()
    fail_job(failed, "later")
    assert is_listed()
    failed.request("DELETE", "queues/mail.dead")
    assert not is_listed()


def test_one_of_many_stored_dead_letters_is_deleted_from_a_full_queue(start, tmp_path):
    site = start(f"store.path={tmp_path}/broker.db", "queues.maximum_messages=600")
    site.publish_all(["$queue/mail"] * 600, b"x" * 1000, qos=1)
    for _ in range(60):
        site.reject_all("mail", "mailers", 10)
    position = position_of(site, 599)
    assert site.request("DELETE", f"dead-letters/mail?position={position}") == (200, {"deleted": 1})
    assert site.column("dead-letters/mail", "index") == [*range(1, 599), 600]


def test_deleting_a_dead_letter_keeps_the_pages_and_the_counts(site):
    site.publish_all(["$queue/mail"] * 120, qos=1)
    for _ in range(12):
        site.reject_all("mail", "mailers", 10)
    site.request("DELETE", f"dead-letters/mail?position={position_of(site, 30)}")
    page = site.get("dead-letters/mail", limit=50)
    assert [each["index"] for each in page["items"]] == [*range(1, 30), *range(31, 52)]
    assert page["total"] == site.get("queues/mail.dead")["messages"] == 119
    assert site.request("DELETE", "queue-messages/mail.dead?keep=100") == (200, {"deleted": 19})
