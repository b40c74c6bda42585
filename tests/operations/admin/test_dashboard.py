"""Clicks through the dashboard in Chromium. Screenshots are left in pytest's temporary folder."""

import re
import socket

import pytest

from broker import Version
from broker.packet.codec import encode
from broker.packet.packets import Connect, Publish
from tests.forwards.support import MockWebhook, Plant, forward
from tests.operations.admin.chromium import MARKUP, collect_complaints
from tests.operations.admin.chromium import browser as browser
from tests.operations.admin.support import TOKEN
from tests.support.influxdb import InfluxDb
from tests.support.peer import Peer


def test_every_referenced_file_is_served(site):
    names = re.findall(r'"static/([^"]+)"', site.get("/"))
    for name in names:
        names += set(re.findall(r'from "\./([^"]+)"', site.get(f"/static/{name}"))) - set(names)
    assert {"style.css", "main.js", "table.js"} < set(names)


@pytest.mark.full
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (375, "dark")])
def test_capacity_page(start, browser, tmp_path, width, scheme):
    from playwright.sync_api import expect

    limits = ["limits.maximum_queued_bytes=200000", "limits.stall_timeout=600", "capacity.maximum_sessions=4"]
    site = start(f"store.path={tmp_path / 'broker.db'}", "capacity.maximum_bytes=2000000", *limits)
    site.connect("archive", "news", offline=True)
    site.connect("x" * 300, "news", offline=True)
    site.publish_all(["news"] * 30, bytes(3000), qos=1)
    site.connect(MARKUP, "frames")
    camera = site.connect("camera")

    async def overload():
        camera.send(Publish("frames", bytes(220_000), 1, packet_id=1))
        await Peer(site.broker).connect(f"late {MARKUP}")

    site.run(overload())
    page = browser.new_page(viewport={"width": width, "height": 800}, color_scheme=scheme)
    complaints = []
    for event in ("console", "pageerror", "dialog"):
        page.on(event, lambda complaint: complaints.append(complaint))
    page.goto(f"{site.broker.http_address}/#capacity")
    expect(page.locator("#disk-usage")).to_contain_text("Stored data stops growing at")
    expect(page.locator("#capacity-backlogs tbody tr")).to_have_count(3)
    expect(page.locator("#capacity-slowed")).to_contain_text(f"camera{MARKUP}")
    expect(page.locator("#capacity-refused")).to_contain_text("sessions1")
    expect(page.locator("#error:visible, #warnings:visible")).to_contain_text("capacity.maximum_sessions")
    page.screenshot(path=tmp_path / "capacity.png", full_page=True)
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    assert page.locator("main img").count() == 0
    assert not complaints


@pytest.mark.full
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (375, "dark")])
def test_click_through(site, browser, tmp_path, width, scheme):
    from playwright.sync_api import expect

    for number in range(55):
        site.connect(f"sensor-{number}", f"commands/{number}", user_name="plant")
    display = site.connect(MARKUP, "plant/#", user_name="x" * 300, maximum_packet_size=1000)
    site.publish_all(["plant/photo"], bytes(2000))
    site.connect("billing", "$queue/orders", "news", offline=True)
    site.publish_all(["$queue/orders"] * 7 + ["news"])
    site.publish_all([f"home/{MARKUP}", "home/kitchen/" + "long" * 50], MARKUP, retain=True)

    page = browser.new_page(viewport={"width": width, "height": 800}, color_scheme=scheme)
    complaints = []
    urls = []
    collect_complaints(page, complaints)
    page.on("request", lambda request: urls.append(request.url))

    def click(name, role="button"):
        page.get_by_role(role, name=name, exact=True).click()

    def shows(selector, text):
        expect(page.locator(selector)).to_contain_text(text)

    def check_layout(name):
        page.screenshot(path=tmp_path / f"{name}.png")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.locator("main img").count() == 0

    page.goto(site.broker.http_address)
    shows("#tiles", "MQTT clients56")
    shows("#drops", "packet_too_large1")
    expect(page.locator("#message-chart polyline")).to_have_count(2)
    background = "rgb(14, 19, 27)" if scheme == "dark" else "rgb(244, 246, 249)"
    expect(page.locator("body")).to_have_css("background-color", background)
    check_layout("overview")
    click("Reload settings and files")
    shows("#reload", "Reloaded.")
    assert not any("/api/v1/topics" in url for url in urls)

    click("Topics", "link")
    shows("#tree", MARKUP)
    page.fill("#publish [name=topic]", "plant/line1/temperature")
    page.fill("#publish [name=payload]", "21.5 °C")
    click("Publish")
    assert site.run(display.expect(Publish)).payload.decode() == "21.5 °C"
    shows("#tail", "21.5 °C")
    page.locator("#tree").get_by_text("temperature").click()
    shows("#selected", "21.5 °C")
    check_layout("topics")
    page.get_by_label("Topic filter", exact=True).fill("plant/#")
    click("Watch")
    expect(page.locator("#tree")).not_to_contain_text("home")

    click("Queues", "link")
    expect(page.locator("#queue-list .badge")).to_have_text("7")
    shows("#consumer-list", "billing")
    check_layout("queues")

    click("Clients", "link")
    page.select_option("#client-kind", "connected")
    rows = page.locator("#client-list tbody tr")
    click("Next")
    expect(rows).to_have_count(6)
    check_layout("clients")
    page.get_by_label("Search clients").fill("<IMG")
    expect(rows).to_have_count(1)
    click(MARKUP)
    shows("#subscription-list", "plant/#")
    check_layout("client")
    click("Explain a topic")
    page.fill("#explain-form [name=topic]", "Plant/line1")
    click("Explain")
    shows("#explanation", "case-sensitive")
    check_layout("explain")

    click("Clients", "link")
    expect(page.locator("#explanation")).to_be_hidden()
    click(MARKUP)
    click("Disconnect")
    shows("#client-list", "Nothing matches")
    page.select_option("#client-kind", "offline")
    shows("#client-list", MARKUP)
    page.close()
    assert complaints == []
    assert all(url.startswith(site.broker.http_address) for url in urls)


@pytest.mark.full
@pytest.mark.parametrize(("kind", "prefix", "width"), [("queue", "$queue/", 1280), ("stream", "", 375)])
def test_trim_and_delete(start, browser, tmp_path, kind, prefix, width):
    from playwright.sync_api import expect

    site = start("streams.topics=plant/#")
    site.publish_all([f"{prefix}plant/a", *[f"{prefix}plant/b?"] * 7])
    page = browser.new_page(viewport={"width": width, "height": 800})
    questions = []
    page.on("dialog", lambda question: (questions.append(question.message), question.accept()))
    page.goto(f"{site.broker.http_address}/#queues")
    names = page.locator(f"#{kind}-list button")
    page.check(f"#{kind}-largest")
    expect(names).to_have_text(["plant/b?", "plant/a"])
    page.screenshot(path=tmp_path / "list.png")
    names.first.click()
    page.get_by_label("Newest messages to keep").fill("2")
    page.get_by_role("button", name="Trim").click()
    expect(page.locator("#log-dialog")).to_contain_text("Deleted 5 messages.")
    expect(page.locator("#log-facts")).to_contain_text("6 to 7")
    page.screenshot(path=tmp_path / "dialog.png")
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    page.get_by_role("button", name=f"Delete {kind}").click()
    expect(names).to_have_text(["plant/a"])
    assert ("waiting jobs" in questions[-1]) == (kind == "queue")
    page.close()


@pytest.mark.full
@pytest.mark.parametrize("width", [1280, 375])
def test_dead_letters(start, browser, tmp_path, width):
    from playwright.sync_api import expect

    site = start()
    site.publish_all(["$queue/mail"] * 3, MARKUP, qos=1)
    site.reject_all("mail", "mailers", 3)
    page = browser.new_page(viewport={"width": width, "height": 800})
    page.on("dialog", lambda question: question.accept())
    page.goto(f"{site.broker.http_address}/#queues")
    page.locator("#queue-list").get_by_role("button", name="3", exact=True).click()
    rows = page.locator("#failed-list tbody tr")
    expect(rows).to_have_count(3)
    expect(rows.first).to_contain_text(MARKUP)
    page.screenshot(path=tmp_path / "dialog.png")
    assert page.evaluate("document.documentElement.scrollWidth") <= width
    rows.nth(1).get_by_role("button", name="Retry").click()
    expect(rows).to_have_count(2)
    page.get_by_role("button", name="Retry all").click()
    expect(page.locator("#failed-dialog")).to_contain_text("Sent 2 messages back")
    expect(page.locator("#failed-dialog")).to_contain_text("There are no dead letters.")
    page.close()


@pytest.mark.full
def test_a_refused_device_is_not_counted_as_offline(start, browser, tmp_path):
    from playwright.sync_api import expect

    site = start("protocol.anonymous=never")
    with socket.create_connection(("127.0.0.1", site.port())) as device:
        device.sendall(encode(Connect("stranger"), Version.MQTT_5))
        device.recv(1)
    with browser.new_page() as page:
        page.goto(site.broker.http_address)
        expect(page.locator("#device-summary")).to_contain_text("Refused 1")
        expect(page.locator("#tiles")).to_contain_text("0 more offline")
        page.screenshot(path=tmp_path / "overview.png")


@pytest.mark.full
def test_sign_in_and_lost_connection(start, browser):
    from playwright.sync_api import expect

    site = start(f"http.token={TOKEN}")
    page = browser.new_page()
    page.goto(site.broker.http_address)
    for token, text in [("wrong", "the token is wrong"), (TOKEN, "MQTT clients")]:
        page.get_by_label("Token").fill(token)
        page.keyboard.press("Enter")
        expect(page.get_by_text(text)).to_be_visible()
    site.run(site.broker.stop())
    expect(page.get_by_role("alert")).to_have_text("Cannot reach the broker.")
    page.close()


@pytest.mark.full
@pytest.mark.parametrize("width", [1280, 375])
def test_forwards_page(browser, tmp_path, width):
    from playwright.sync_api import expect

    columns = {"raw": "payload", "note": f"'{MARKUP}'", "humidity": "$.Humidity"}
    history = forward(f"sqlite:///{tmp_path}/history.db", table=MARKUP, columns=columns)
    climate = {"name": "climate", "topic": "home/+", "format": "influx", "missing": "skip"}
    with (
        MockWebhook() as webhook,
        InfluxDb(tmp_path) as influx,
        Plant(
            history,
            forward(webhook.url, name="chat"),
            forward(influx.url, **climate),
            http={"listen": "127.0.0.1:0"},
        ) as plant,
    ):
        webhook.answer = lambda request: (request.body["payload"], {}, MARKUP + "x" * 300)
        plant.broker.on("other", name="mine")(lambda: None)
        plant.publish("home/lamp", '{"state": "ON"}', qos=1)
        plant.publish("home/hall", '{"celsius": 21.5, "humidity": nan}', qos=1)
        plant.send(b"400", b"404")
        page = browser.new_page(viewport={"width": width, "height": 800})
        page.goto(f"{plant.broker.http_address}/#queues")
        expect(page.locator("#handler-list .mono")).to_have_text(["@app/mine/other"])
        page.get_by_role("link", name="Forwards").click()
        expect(page.locator("#forward-list .badge")).to_have_text(["working", "failing", "working"])
        expect(page.locator("#forward-list .card").last).to_contain_text("1 with nothing to save")
        expect(page.locator("#forward-list .card")).to_contain_text([f"note {MARKUP}", f"Found: {MARKUP}"])
        expect(page.locator("#forward-list dd .warning")).to_have_text("humidity")
        (tmp_path / "forwards.png").write_bytes(page.screenshot(full_page=True))
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        page.get_by_role("button", name="1 dead letter").click()
        expect(page.locator("#failed-list tbody tr")).to_be_visible()
        page.close()
