"""The Topics page in Chromium with 100,000 topics. Screenshots are left in pytest's temporary folder."""

import json
import math

import pytest

from broker.packet.packets import Publish
from tests.operations.admin.chromium import browser as browser
from tests.operations.mosquitto.support import Wire

LONG = json.dumps({"devices": [f"device {number}" for number in range(400)], "last": "the very end"})


@pytest.mark.full
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (375, "dark")])
def test_large_tree(site, browser, tmp_path, width, scheme):
    from playwright.sync_api import expect

    names = [f"fleet/{number:05}" for number in range(60_000)]
    names += [f"home/room {number // 400}/sensor {number % 400}" for number in range(39_998)]
    with Wire(site.port()) as client:
        client.send(*(Publish(name, b"20.5", retain=True) for name in names))
        client.publish("zigbee/bridge/devices", LONG.encode(), retain=True)
        client.publish("zigbee/a?b%c", retain=True)
    page = browser.new_page(viewport={"width": width, "height": 900}, color_scheme=scheme)
    complaints = []
    for event in ("console", "pageerror"):
        page.on(event, lambda complaint: complaints.append(complaint))

    def node(path):
        return page.locator("#tree").get_by_title(path, exact=True)

    def screenshot(name):
        page.screenshot(path=tmp_path / f"{name}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width

    page.goto(f"{site.broker.http_address}/#topics")
    expect(node("fleet")).to_contain_text("60,000")
    node("zigbee/bridge/devices").click()
    expect(page.locator("#selected pre")).to_have_text(json.dumps(json.loads(LONG), indent=2))
    screenshot("payload")

    node("fleet").click()
    page.get_by_role("button", name="Show more (59,800 left)").click()
    expect(node("fleet/01199")).to_be_attached()
    node("fleet").click()

    site.publish_all(["zigbee/live"], LONG)
    node("zigbee/live").click()
    expect(page.locator("#selected pre")).to_have_text(json.dumps(json.loads(LONG), indent=2))

    for step in range(30):
        site.publish_all(
            ["zigbee/boiler"], json.dumps({"temperature": round(60 + math.sin(step / 4), 2), "on": step})
        )
    node("zigbee/boiler").click()
    expect(page.locator("#selected pre")).to_contain_text('"on": 29')
    expect(page.locator("#plot")).to_contain_text("61")
    assert len(page.locator("#plot polyline").get_attribute("points").split()) == 30
    screenshot("plot")
    page.get_by_label("Field to plot").select_option("on")
    expect(page.locator("#plot")).to_contain_text("14.5")

    node("home").click()
    node("home/room 7").click()
    expect(node("home/room 7/sensor 9")).to_contain_text("20.5")
    screenshot("branch")
    questions = []
    delete = page.get_by_role("button", name="Delete retained branch")
    with page.expect_event("dialog"):
        page.once("dialog", lambda question: (questions.append(question.message), question.dismiss()))
        delete.click()
    assert '400 retained messages in "home/room 7/#"' in questions[0]
    assert site.get("status")["values"]["retained messages/count"] == 100_000

    node("home").click()
    page.once("dialog", lambda question: question.accept())
    delete.click()
    expect(page.locator("#selected")).to_contain_text("Deleted 39,998.")
    expect(node("home")).to_have_count(0)
    assert site.get("status")["values"]["retained messages/count"] == 60_002
    page.close()
    assert complaints == []


@pytest.mark.full
def test_overview_lists_problems(start, browser, tmp_path):
    from playwright.sync_api import expect

    site = start("limits.maximum_queued_messages=1", "limits.zero_length_client_id=false")
    page = browser.new_page(viewport={"width": 1280, "height": 700})
    page.goto(site.broker.http_address)
    expect(page.locator("#state")).to_have_text("Ready")
    expect(page.locator("#problems")).to_be_hidden()
    site.connect("away", "news", offline=True)
    site.publish_all(["news"] * 2, qos=1)
    Wire(site.port()).close()
    expect(page.locator("#state")).to_have_text("2 problems")
    expect(page.locator("#problems")).to_contain_text("limits.maximum_queued_messages = 1")
    page.screenshot(path=tmp_path / "overview.png")
    page.get_by_role("link", name="Details").click()
    expect(page.locator("#refusal-list")).to_be_visible()
    page.close()


@pytest.mark.full
def test_live_messages_appear_while_the_tree_is_loading(site, browser):
    from playwright.sync_api import expect

    page = browser.new_page()
    page.route("**/retained-tree?*", lambda route: None)  # never answered
    with page.expect_request("**/retained-tree?*"):
        page.goto(f"{site.broker.http_address}/#topics")
    site.publish_all(["zigbee/live"], "21.5")
    expect(page.locator("#tail")).to_contain_text("21.5")
    page.close()
