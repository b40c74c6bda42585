"""Bridges in the admin API, `pybroker ctl` and the dashboard."""

import json

import pytest

from broker import Config, Http
from broker.cli.main import main
from broker.config import Bridge, Store
from broker.packet.packets import Suback, Subscribe
from tests.bridge.conftest import free_port, gauge, topic
from tests.operations.admin.chromium import MARKUP
from tests.operations.admin.chromium import browser as browser
from tests.operations.admin.support import Site
from tests.support.waiting import wait_for_count, wait_until


@pytest.fixture
def start(site, tmp_path):
    def start(port, *others, **settings):
        rules = (topic("a/#", remote_prefix="r/"), topic("in/#", "in"))
        bridge = Bridge(name="up", address=f"127.0.0.1:{port}", topics=rules, retry_delay=0.05, **settings)
        store = Store(path=tmp_path / "db")
        config = Config(listen=(), store=store, http=Http(listen="0"), bridges=(bridge, *others))
        edge = Site(site.thread, config, ())
        site.stack.callback(edge.close)
        return edge

    return start


@pytest.fixture
def ctl(capsys):
    def ctl(edge, *words, status=0):
        assert main(["ctl", "--url", str(edge.http_port), *words]) == status
        captured = capsys.readouterr()
        return captured.err if status else captured.out

    return ctl


def problems(edge):
    return [problem["text"] for problem in edge.get("status")["problems"] if problem["page"] == "bridges"]


def explain(edge, topic_name, **query):
    result = edge.get("explain", client="$bridge/up", topic=topic_name, **query)
    return result["verdict"], [finding["code"] for finding in result["findings"]]


def test_a_dead_bridge_is_shown(start, ctl):
    port = free_port()
    edge = start(port)
    edge.publish_all(["a/first", "a/second"], qos=1)
    wait_until(lambda: edge.get("bridges")["items"][0]["last_error"])
    (bridge,) = edge.get("bridges")["items"]
    assert (bridge["connected"], bridge["queued"], bridge["oldest"]["topic"]) == (False, 2, "r/a/first")
    error = f"cannot connect to 127.0.0.1:{port}"
    assert problems(edge)[0].startswith(f"the bridge 'up' is not connected, with 2 messages waiting: {error}")
    assert error in ctl(edge, "bridges") and error in ctl(edge, "status")
    assert explain(edge, "a/x") == ("later", ["subscribed", "offline"])
    assert explain(edge, "a/x", qos=0) == ("no", ["subscribed", "bridge_offline"])
    assert explain(edge, "b") == ("no", ["no_matching_filter"])
    assert "bridge_incoming" in explain(edge, "in/x")[1]


def explain_incoming(edge, topic_name, name="up"):
    finding = edge.get("explain", client=f"$bridge/{name}", topic=topic_name)["findings"][0]
    return finding["level"], finding["code"]


def test_a_dead_bridge_claims_no_subscription(start):
    assert explain_incoming(start(free_port()), "in/x") == ("warning", "bridge_incoming")


@pytest.mark.parametrize(
    ("reason_code", "remaining", "finding"),
    [
        (2, [], ("ok", "bridge_incoming")),
        (
            0x87,
            ["the bridge 'far' cannot subscribe to 'c/#': Not authorized (0x87)"],
            ("warning", "not_authorized"),
        ),
    ],
)
def test_a_subscription_is_a_problem_until_its_suback(
    site, start, monkeypatch, caplog, reason_code, remaining, finding
):
    monkeypatch.setattr("broker.bridge.requests.TIMEOUT_SECONDS", 0.05)
    remote = site.scripted()
    remote.ignored_types = (Subscribe,)
    rules = (topic("c/dose", "in", qos=2), topic("c/#", "in"))
    edge = start(site.scripted().port, Bridge(name="far", address=f"127.0.0.1:{remote.port}", topics=rules))
    text = "cannot subscribe to 'c/#': the remote broker has not answered"
    wait_until(lambda: problems(edge) == [f"the bridge 'far' {text}"])
    assert text in caplog.text
    assert {explain_incoming(edge, name, "far") for name in ("c/dose", "c/x")} == {
        ("warning", "bridge_incoming")
    }

    (request,) = remote.of_type(Subscribe)
    edge.run(remote.send(Suback(request.packet_id, [reason_code])))
    wait_until(lambda: problems(edge) == remaining)
    assert {explain_incoming(edge, name, "far") for name in ("c/dose", "c/x")} == {finding}


def test_a_message_that_is_being_retried_is_shown(site, start, ctl):
    edge = start(site.scripted(lambda packet: 0x97).port)
    edge.publish("a/x", "x", qos=1)
    wait_until(lambda: gauge(edge, "retrying"))
    reason = "the remote broker answered Quota exceeded (0x97)"
    assert problems(edge) == [f"the bridge 'up' is retrying 1 message, the first on 'r/a/x': {reason}"]
    assert f"up: retrying r/a/x: {reason}" in ctl(edge, "bridges")
    assert explain(edge, "a/x") == ("later", ["subscribed", "connected", "bridge_retrying"])
    assert explain(edge, "a/y") == ("yes", ["subscribed", "connected"])
    assert 'pybroker_bridge_retrying_messages{bridge="up"} 1' in edge.get("/metrics")


def test_messages_that_are_set_aside_can_be_listed_retried_and_deleted(site, start, ctl, tmp_path):
    remote = site.scripted(lambda packet: 0x87)
    remote.session_present = True
    edge = start(remote.port)
    wait_until(lambda: gauge(edge, "connected"))
    for number in range(1, 7):
        edge.publish(f"a/{number}", str(number) * 1000, qos=1)
    wait_until(lambda: gauge(edge, "set_aside") == 6)
    assert problems(edge) == ["the bridge 'up' has set 6 messages aside"]
    assert edge.column("bridge-messages/up", "index", limit=4) == [1, 2, 3, 4, 5, 6]
    assert "Not authorized (0x87)" in ctl(edge, "set-aside", "up")
    assert "payload: " + "2" * 1000 in ctl(edge, "set-aside", "up", "--show", "2")
    assert "deleted 1 " in ctl(edge, "set-aside", "up", "--delete", "3")
    assert "index 3" in ctl(edge, "set-aside", "up", "--retry", "3", status=1)
    assert "no bridge 'down'" in ctl(edge, "set-aside", "down", status=1)
    assert edge.request("GET", "bridge-messages/up?cursor=x")[0] == 400
    edge.close()

    remote.judge = lambda packet: 0
    edge = start(remote.port)
    assert "moved 1 " in ctl(edge, "set-aside", "up", "--retry", "5")
    assert [each["index"] for each in json.loads(ctl(edge, "set-aside", "up", "--json"))] == [1, 2, 4, 6]
    assert "moved 4 " in ctl(edge, "set-aside", "up", "--retry", "all")
    wait_until(lambda: gauge(edge, "sent") == 5)
    assert remote.accepted == [digit.encode() * 1000 for digit in "51246"]
    assert (problems(edge), edge.get("bridge-messages/up")["items"]) == ([], [])
    edge.close()
    assert main(["store", "verify", str(tmp_path / "db")]) == 0


def test_a_retried_message_loses_its_expiry(site, start, ctl):
    remote = site.scripted(lambda packet: 0x87)
    edge = start(remote.port)
    edge.publish("a/x", "late", qos=1, properties={"message_expiry_interval": 3600})
    wait_until(lambda: gauge(edge, "set_aside"))
    packets = []
    remote.judge = lambda packet: packets.append(packet) or 0
    assert "moved 1 " in ctl(edge, "set-aside", "up", "--retry", "all")
    wait_until(lambda: remote.accepted == [b"late"])
    assert "message_expiry_interval" not in packets[-1].properties


@pytest.mark.full
def test_all_messages_that_a_wrong_permission_refuses_can_be_retried(site, start, ctl):
    remote = site.scripted(lambda packet: 0x87)
    edge = start(remote.port)
    for _ in range(101):
        edge.publish_all([f"a/{number % 7}" for number in range(100)], qos=1)
    wait_for_count(lambda: gauge(edge, "set_aside"), 10_100)
    remote.judge = lambda packet: 0
    assert "moved 10100 " in ctl(edge, "set-aside", "up", "--retry", "all").replace(",", "")
    wait_for_count(lambda: len(remote.accepted), 10_100)
    assert gauge(edge, "set_aside") == 0


def fill_set_aside(edge):
    for number in range(3):
        edge.publish_all(["a/denied"], str(number) * 1000, qos=1)
        wait_until(
            lambda number=number: gauge(edge, "set_aside") > number and not gauge(edge, "queued_bytes")
        )


@pytest.mark.parametrize("is_too_large", [False, True])
def test_refused_message_stays_in_the_backlog_if_no_more_can_be_set_aside(site, start, is_too_large):
    attempts = []
    remote = site.scripted(lambda packet: attempts.append(1) or 0x87 * (packet.topic_name == "r/a/denied"))
    edge = start(remote.port, maximum_bytes=3000, maximum_packet_size=1500)
    fill_set_aside(edge)
    edge.publish_all(["a/denied"], "x" * (1600 if is_too_large else 10), qos=1)
    edge.publish_all(["a/other"], "passes", qos=1)
    wait_until(lambda: remote.accepted == [b"passes"] and gauge(edge, "retrying") == 1)
    assert gauge(edge, "queued") == 1 and len(attempts) < 30
    assert edge.request("DELETE", "bridge-messages/up") == (200, {"deleted": 3})
    wait_until(lambda: not gauge(edge, "queued") and gauge(edge, "set_aside") == 1)


def test_deletion_before_an_index_spares_the_newer_messages(site, start):
    edge = start(site.scripted(lambda packet: 0x87).port)
    edge.publish_all(["a/1", "a/2", "a/3"], qos=1)
    wait_until(lambda: edge.get("bridge-messages/up", limit=1)["total"] == 3)
    assert edge.get("bridge-messages/up", limit=1)["end"] == 4
    for before, deleted in ((1, 0), (3, 2), (3, 0)):
        assert edge.request("DELETE", f"bridge-messages/up?before={before}") == (200, {"deleted": deleted})
    assert edge.column("bridge-messages/up", "index") == [3]


def test_bridge_that_may_drop_does_so_if_no_more_can_be_set_aside(site, start, caplog):
    edge = start(site.scripted(lambda packet: 0x87).port, maximum_bytes=3000, queue_full="drop_newest")
    fill_set_aside(edge)
    edge.publish_all(["a/last"], qos=1)
    wait_until(lambda: "dropped a message on 'r/a/last'" in caplog.text and not gauge(edge, "queued"))


@pytest.mark.full
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (375, "dark")])
def test_dashboard(site, start, browser, tmp_path, width, scheme):
    from playwright.sync_api import expect

    remote = site.scripted(lambda packet: 0x97 if packet.topic_name == "r/a/full" else 0x87)
    edge = start(remote.port, Bridge(name="cloud", address=f"127.0.0.1:{free_port()}", topics=(topic("#"),)))
    edge.publish_all([f"a/{MARKUP}", "a/" + "long/" * 30, "a/plain", "a/full"], MARKUP, qos=1)
    page = browser.new_page(viewport={"width": width, "height": 800}, color_scheme=scheme)
    complaints = []
    for event in ("console", "pageerror"):
        page.on(event, lambda complaint: complaints.append(complaint))
    page.on("dialog", lambda dialog: dialog.accept())
    page.goto(edge.broker.http_address)
    expect(page.locator("#problems")).to_contain_text("The bridge 'cloud' is not connected")
    page.screenshot(path=tmp_path / "overview.png")
    page.get_by_role("link", name="Bridges").click()
    expect(page.locator("#bridge-list")).to_contain_text("r/a/full: the remote broker answered Quota")
    page.screenshot(path=tmp_path / "bridges.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    page.get_by_role("button", name="3 set aside").click()
    expect(page.locator("#failed-list pre").first).to_have_text(MARKUP)
    page.screenshot(path=tmp_path / "set-aside.png")
    remote.judge = lambda packet: 0
    page.locator("#failed-list").get_by_role("button", name="Retry").first.click()
    expect(page.locator("#failed-list tbody tr")).to_have_count(2)
    page.get_by_role("button", name="Delete all").click()
    expect(page.locator("#failed-list")).to_contain_text("No message is set aside.")
    wait_until(lambda: gauge(edge, "sent") == 2)
    assert page.locator("main img").count() == 0
    assert not complaints
