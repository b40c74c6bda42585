"""What a webhook gets, and what each of its answers means."""

import ssl
import threading

import pytest
import trustme

from broker.forwards.service import ForwardService
from tests.forwards.support import HTTP, MockWebhook, Plant, forward
from tests.support.ports import free_port


def test_request(webhook, monkeypatch):
    monkeypatch.setenv("HOOK_TOKEN", "a/b c")
    headers = {"authorization": "Bearer {secret}", "X-Machine": '{"a": 1}'}
    url = f"{webhook.url}/in/{{secret}}"
    with Plant(forward(url, headers=headers, secret_variable="HOOK_TOKEN")) as plant:
        plant.send(b'{"on": true}', b"21.5", b"warm\0", b"NaN", b"", b"\xff")
    assert webhook.payloads == [{"on": True}, 21.5, "warm\0", "NaN", "", None]
    path, headers, body = webhook.requests[-1]
    assert path == "/in/a/b%20c"
    assert (headers["Authorization"], headers["X-Machine"]) == ("Bearer a/b c", '{"a": 1}')
    assert (headers["Content-Type"], headers["Idempotency-Key"]) == ("application/json", body["id"])
    assert (body["topic"], body["payload_base64"]) == ("plant/press/state", "/w==")


@pytest.mark.parametrize(
    "status", [301, 302, 303, 307, 402, 401, 403, 404, 408, 429, 500, 503, 400, 409, 413, 422]
)
def test_status_is_an_outage_or_a_dead_letter(webhook, status, caplog):
    is_refusal = status in (302, 303, 400, 422)
    webhook.answer = lambda request: (status, {"Location": f"{webhook.url}/elsewhere"})
    with Plant(forward(webhook.url.replace("//", "//me:hush1@") + "/hush2?key=hush3")) as plant:
        plant.send(b"1")
        plant.wait()
        if not is_refusal:
            plant.expect_problem(f"answered {status}")
        shown = plant.problems()
        webhook.answer = lambda request: 202
        plant.wait()
        plant.send(b"2")
        errors = plant.errors()
    assert [str(status) in each for each in errors] == [True] * is_refusal
    assert webhook.payloads[-2:] == [1, 2] and (len(webhook.requests) == 2) == is_refusal
    assert len({each.headers["Idempotency-Key"] for each in webhook.requests}) == 2
    assert {each.path for each in webhook.requests} == {"/hush2?key=hush3"}
    assert webhook.requests[0].headers["Authorization"] == "Basic bWU6aHVzaDE="
    assert "hush" not in f"{shown} {errors} {caplog.text}" and "Traceback" not in caplog.text


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("50", 50),
        ("Tue, 01 Jan 2030 00:00:50 GMT", 50),
        ("9" * 400, 60),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 60),
        *((value, 0) for value in ("Mon, 01 Jan 2001 00:00:00 GMT", "-5", "nan", "soon")),
    ],
    ids=lambda value: str(value)[:16],
)
def test_retry_after(webhook, value, seconds):
    webhook.answer = lambda request: (503, {"Retry-After": value, "Date": "Tue, 01 Jan 2030 00:00:00 GMT"})
    with Plant(forward(webhook.url)) as plant:
        plant.send(b"1")
        webhook.answer = lambda request: 200
        if seconds:
            plant.send(b"2", machine="lathe")
            plant.wait(seconds - 10)
            assert webhook.payloads == [1]
        plant.wait(11)
    assert webhook.payloads.count(1) == 2


@pytest.mark.parametrize("fault", ["hangs", "fails"])
def test_message_that_upsets_the_server_holds_up_only_its_topic(webhook, fault):
    is_repaired = threading.Event()

    def answer(request):
        if request.body["payload"] != 1 or is_repaired.is_set():
            return 200
        return 500 if fault == "fails" or is_repaired.wait(60) else 200

    webhook.answer = answer
    with Plant(forward(webhook.url, timeout=0.5 if fault == "hangs" else 30)) as plant:
        plant.send(b"1", b"2")
        plant.send(b"3", machine="lathe")
        assert 3 in webhook.payloads and 2 not in webhook.payloads
        plant.wait(2)
        plant.expect_problem("has not answered within 0.5 s" if fault == "hangs" else "500")
        is_repaired.set()
        plant.wait()
        assert 2 in webhook.payloads and plant.errors() == []


def test_answer_whose_body_never_ends_counts(webhook):
    webhook.answer = lambda request: (200, {"Content-Length": 10**12})
    with Plant(forward(webhook.url)) as plant:
        plant.send(b"1")
        plant.wait()
    assert webhook.payloads == [1]


def test_secret_in_the_host_is_hidden(webhook, monkeypatch):
    monkeypatch.setenv("HOOK_HOST", "127.0.0.1")
    webhook.answer = lambda request: 401
    with Plant(forward(webhook.url.replace("127.0.0.1", "{secret}"), secret_variable="HOOK_HOST")) as plant:
        plant.send(b"1")
        plant.expect_problem(f"http://<hidden>:{webhook.server_port} answered 401")


def test_unreachable_or_untrusted_server_is_an_outage(tmp_path):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    with MockWebhook(context) as webhook, Plant(forward(f"http://127.0.0.1:{free_port()}")) as plant:
        plant.send(b"1")
        plant.expect_problem("Connection refused")
        plant.reload(forward(webhook.url))
        plant.expect_problem("certificate verify failed")
        plant.reload(forward(webhook.url, ca=str(tmp_path / "ca.pem")))
        assert webhook.payloads == [1]


def test_reload_reports_a_changed_secret(webhook, tmp_path):
    secret = tmp_path / "token"
    secret.write_text("old")
    alarms = forward(f"{webhook.url}/{{secret}}", secret_file=str(secret))
    with Plant(alarms) as plant:
        assert plant.reload(alarms).applied == []
        secret.write_text("new")
        assert plant.reload(alarms).applied == ["forwards"]


def test_failing_topic_is_named_and_cannot_fill_all_queues(webhook):
    webhook.answer = lambda request: 500 if "bad" in request.body["topic"] else 200
    large = b"x" * 50_000
    with Plant(forward(webhook.url), queues={"maximum_total_bytes": 1_000_000}) as plant:
        plant.send(1, 2, machine="bad")
        plant.send(large, large)
        plant.wait()
        plant.expect_problem("the unfinished message on 'plant/bad/state' keeps")
        assert plant.errors() == []
        for _ in range(3):
            plant.send(*[large] * 10)
            plant.wait()
        assert ["kept failing" in each and "500" in each for each in plant.errors()] == [True, True]


def test_outage_makes_no_dead_letter_however_full_the_queues_are(webhook):
    webhook.answer = lambda request: 500 if "bad" in request.body["topic"] else 200
    large = b"x" * 50_000
    with Plant(forward(webhook.url), queues={"maximum_total_bytes": 1_000_000}) as plant:
        plant.send(1, 2, machine="bad")
        plant.send(large, large)
        plant.wait()
        webhook.answer = lambda request: 500
        plant.send(*[large] * 12)
        for _ in range(4):
            plant.wait()
        assert plant.errors() == []


@pytest.mark.parametrize(
    ("answer", "settings"),
    [(303, {"on_302": "done"}), (302, {"on_302": "done"}), ((200, {"Cookie": "x" * 9000}), {})],
)
def test_completed_request_is_not_repeated(webhook, answer, settings):
    webhook.answer = lambda request: answer
    with Plant(forward(webhook.url, **settings)) as plant:
        plant.send(b"1", b"2")
        plant.wait()
        assert webhook.payloads == [1, 2] and not plant.problems()


def test_refusal_is_a_dead_letter_only_once_another_message_succeeds(webhook):
    webhook.answer = lambda request: 200 if request.body["payload"] == 2 else 413
    with Plant(forward(webhook.url)) as plant:
        plant.send(b"1")
        plant.use_up_retries(2)
        assert plant.errors() == []
        plant.send(b"2")
        plant.use_up_retries()
        assert len(plant.errors("history")) == 1 and webhook.payloads.count(2) == 1


def test_body_keeps_values_as_data(webhook, monkeypatch):
    monkeypatch.setenv("HOOK_TOKEN", "hush")
    body = {
        "text": "{machine}: {$.note} {{{$.code}}} on {topic}",
        "more": [{"Code": "$.code"}, "$.absent", "qos", "retain", "'topic'", "$5", 1.5, True, "{secret}"],
    }
    with Plant(forward(webhook.url, body=body, secret_variable="HOOK_TOKEN")) as plant:
        plant.send({"note": '", "x": "{secret}', "code": 7})
    assert webhook.requests[0].body == {
        "text": 'press: ", "x": "{secret} {7} on plant/press/state',
        "more": [{"Code": 7}, None, 1, False, "topic", "$5", 1.5, True, "hush"],
    }


def test_proxy_gets_all_but_local_requests(webhook, monkeypatch):
    with MockWebhook() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url.replace("//", "//me:hush@"))
        with Plant(forward(webhook.url), forward("http://hooks.invalid/in", name="far")) as plant:
            plant.send(b"1")
    [request] = proxy.requests
    assert request.path == "http://hooks.invalid/in" and "Proxy-Authorization" in request.headers
    assert webhook.payloads == [1]


@pytest.mark.parametrize(
    ("scheme", "host"),
    [("socks5", "hooks.invalid"), ("http", "exempt.invalid"), ("http", "localhost"), ("http", "[::1]")],
)
def test_proxy_is_left_out(webhook, monkeypatch, caplog, scheme, host):
    monkeypatch.setenv("all_proxy", webhook.url.replace("http://", f"{scheme}://me:hush@"))
    monkeypatch.setenv("no_proxy", "exempt.invalid")
    with Plant(forward(f"http://{host}")) as plant:
        destination = plant.broker._service(ForwardService).destinations["history"]
        assert str(destination) == f"the webhook at http://{host}"
    assert ("connects directly" in caplog.text) == (scheme == "socks5") and "hush" not in caplog.text


@pytest.mark.parametrize("status", [302, 303])
@pytest.mark.parametrize(("hours", "dead_letters"), [(3, 0), (25, 2)])
def test_redirect_of_a_receiver_that_has_worked_is_an_outage_for_a_day(
    webhook, monkeypatch, status, hours, dead_letters
):
    monkeypatch.setattr("broker.forwards.webhook.monotonic", lambda: 0)
    with Plant(forward(webhook.url)) as plant:
        plant.send(b"1")
        webhook.answer = lambda request: status
        plant.send(b"2", b"3")
        plant.use_up_retries(2)
        monkeypatch.setattr("broker.forwards.webhook.monotonic", lambda: hours * 3600)
        plant.wait()
        plant.expect_problem(f"answered {status}")
        webhook.requests.clear()
        webhook.answer = lambda request: 200
        plant.use_up_retries()
        assert len(plant.errors()) == dead_letters
    assert webhook.payloads == ([] if dead_letters else [2, 3])


@pytest.mark.parametrize("status", [302, 303])
def test_redirect_can_be_stated_to_be_an_outage(webhook, status):
    webhook.answer = lambda request: status
    with Plant(forward(webhook.url, on_302="retry")) as plant:
        plant.send(b"1")
        plant.use_up_retries(2)
        webhook.answer = lambda request: 200
        plant.wait()
        assert plant.errors() == [] and not plant.problems()


@pytest.mark.parametrize(("path", "dead_letters"), [("/", 0), ("/another", 3)])
def test_backlog_behind_a_login_page_survives_a_restart(webhook, tmp_path, path, dead_letters):
    """Another URL may store a message and then redirect, so it gets no repeats."""
    store = {"path": str(tmp_path / "db")}
    with Plant(forward(f"{webhook.url}/"), store=store) as plant:
        plant.send(b"0")
        webhook.answer = lambda request: 303
        plant.send(b"1", b"2", b"3")
    with Plant(forward(webhook.url + path), store=store) as plant:
        plant.wait()
        webhook.answer = lambda request: 200
        webhook.requests.clear()
        plant.wait()
        assert len(plant.errors()) == dead_letters
    assert webhook.payloads == ([] if dead_letters else [1, 2, 3])


@pytest.mark.parametrize(("status", "index"), [(500, "all"), (404, "all"), (500, "2"), (401, "2")])
def test_operator_sees_and_rejects_the_message_that_holds_up_a_topic(webhook, ctl, status, index):
    webhook.answer = lambda request: status if request.body["payload"] == "bad" else 200
    with Plant(forward(webhook.url), http=HTTP) as plant:
        plant.send(b"1", b"bad", b"3")
        plant.wait()
        plant.expect_problem("the message on 'plant/press/state' has waited longest")
        assert f"`pybroker ctl dead history --reject {index}`" in plant.problems()
        ctl(plant, "dead", "history", "--reject", index)
        plant.wait()
        [error] = plant.errors()
        assert str(status) in error and webhook.payloads[-1] == 3


def test_topic_that_is_refused_for_good_does_not_fill_the_queue(webhook):
    webhook.answer = lambda request: 404 if "unknown" in request.body["topic"] else 200
    with Plant(forward(webhook.url), queues={"maximum_messages": 100}) as plant:
        for _ in range(30):
            plant.send(*[b"0"] * 4, machine="unknown")
            plant.send(b"1")
            plant.wait(20)
        assert webhook.payloads.count(1) == 30 and plant.errors()
