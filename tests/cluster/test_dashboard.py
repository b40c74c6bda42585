"""The dashboard of a cluster, in Chromium. Screenshots are left in pytest's temporary folder."""

import json
import re

import pytest

from broker import BackgroundRemoteBroker, Unavailable
from tests.cluster.admin import Admin
from tests.cluster.forwards import half_reachable as half_reachable
from tests.cluster.harness import KEPT
from tests.forwards.conftest import webhook as webhook
from tests.forwards.conftest import without_proxies as without_proxies
from tests.operations.admin.chromium import browser as browser
from tests.operations.admin.pages import expect
from tests.operations.admin.pages import operator as operator

pytestmark = pytest.mark.full
FAR = "mqtt-5d8f7c9b6-x2k4q"


@pytest.fixture
def other(cluster):
    return cluster.node(name="b")


@pytest.fixture
def admin(cluster, other):
    return Admin(cluster)


def test_killed_node_and_its_devices_stay_until_it_is_dismissed(cluster, operator, tmp_path):
    near = cluster.daemon({"http.listen": "127.0.0.1:0"}, name="a")
    far = cluster.daemon(name=FAR)
    near.connect("lamp")
    far.connect("pump", user_name="plant").subscribe("t")
    page = operator.page
    page.goto(near.http_address)
    operator.shows("#tiles", "MQTT clients2")
    expect(page.locator("#state")).to_have_text("Ready")
    operator.follow("#node-list", FAR)
    operator.shows("#node-facts", "Listeners")
    expect(operator.button("Dismiss")).to_be_hidden()
    operator.look(tmp_path, "live-node")
    operator.close_dialog()

    far.kill()
    operator.shows("#problems", f"node '{FAR}' does not answer")
    operator.shows("#overview-page", "figures below leave out")
    operator.shows("#problems", f"node '{FAR}' is dead")
    operator.shows("#device-summary", "Need attention 1")
    expect(page.locator("#state")).to_have_text("1 problem")
    operator.look(tmp_path, "dead-overview")
    page.get_by_role("link", name="Need attention").press("Enter")
    operator.shows("#client-list", re.compile("pump.*its node was lost"))
    operator.look(tmp_path, "dead-clients")

    page.locator("#state").press("Enter")
    operator.follow("#problems", f"node '{FAR}'")
    operator.shows("#node-facts", "dead")
    operator.look(tmp_path, "dead-node")
    operator.button("Dismiss").press("Enter")
    expect(page.locator("#state")).to_have_text("Ready")
    expect(page.locator("#node-list tbody tr")).to_have_count(1)


def test_devices_have_one_row_and_one_order(cluster, operator, tmp_path):
    near = cluster.daemon({"http.listen": "127.0.0.1:0"}, name="a")
    far = cluster.daemon(name=FAR)
    near.connect("mover").drop()
    mover = far.connect("mover")
    for node, name in ((near, "a-lost"), (far, "b-lost"), (near, "c-lost")):
        node.connect(name).drop()
    near.connect("lamp")
    page = operator.page
    operator.use_phone()
    page.goto(f"{near.http_address}/#clients")
    names = page.locator("#client-list td:first-child > button")
    expect(names).to_have_text(["a-lost", "b-lost", "c-lost", "lamp", "mover"])
    operator.shows("#device-groups", "All devices 5Need attention 3Online 2")
    operator.look(tmp_path, "clients")
    page.get_by_label("Search clients").fill("x2k4q")
    expect(names).to_have_text(["b-lost", "mover"])
    operator.follow("#client-list", FAR)
    operator.has_dialog(FAR)
    operator.close_dialog()
    operator.follow("#client-list", "mover")
    operator.button("Disconnect").press("Enter")
    mover.expect("DISCONNECT", reason_code=0x98)


def test_capacity_and_live_topics_cover_the_other_node(cluster, operator, tmp_path):
    near = cluster.daemon({"http.listen": "127.0.0.1:0"}, name="a")
    far = cluster.daemon(name=FAR)
    archive = far.connect("archive", **KEPT)
    archive.subscribe("news", qos=1)
    archive.disconnect()
    publisher = far.connect("publisher")
    publisher.publish("news", bytes(50_000), 1)
    page = operator.page
    page.goto(f"{near.http_address}/#capacity")
    expect(page.locator("#memory-usage .meter")).to_have_count(2)
    operator.shows("#capacity-backlogs", re.compile(f"archive.*{FAR}"))
    operator.look(tmp_path, "capacity")
    operator.follow("#capacity-backlogs", "archive")
    operator.button("Delete session").press("Enter")
    operator.shows("#capacity-backlogs", "No session has a backlog")

    with page.expect_response(lambda response: "topics?" in (response.request.post_data or "")):
        page.get_by_role("link", name="Topics").press("Enter")
    publisher.publish("plant/report", json.dumps({"pad": "x" * 600, "temp": 99}), 1)
    operator.topic("plant/report").press("Enter")
    operator.shows("#selected", re.compile(f'"temp": 99.*publisher.*{FAR}', re.DOTALL))
    operator.look(tmp_path, "topics")


def test_workers_show_where_they_run(admin, other, operator, tmp_path):
    @admin.node.broker.on("plant/+", name="store_temperature")
    async def works(message):
        pass

    with BackgroundRemoteBroker(other.url()) as remote:

        @remote.on("orders/+", name="store_order")
        def fails(message):
            raise Unavailable("the database is down")

        operator.page.goto(f"{admin.node.http_address}/#queues")
        operator.shows("#handler-list", re.compile("handler-.*127.0.0.1"))
        other.connect().publish("orders/1", b"x", 1)
        rows = operator.page.locator("#handler-list tbody tr")
        expect(rows.filter(has_text="store_order")).to_contain_text(
            re.compile("failing.*the database is down.*on node b")
        )
        expect(rows.filter(has_text="store_temperature")).to_contain_text(re.compile("active.*on node a"))
        operator.look(tmp_path, "queues")


def test_focus_follows_a_device_to_another_node(admin, other, browser):
    def move(request):
        admin.node.connect("meter", **KEPT)
        request.continue_()

    other.connect("meter", **KEPT)
    with browser.new_page() as page:
        page.goto(f"{admin.node.http_address}/#clients")
        page.select_option("#client-kind", "connected")
        expect(page.locator("#client-list")).to_contain_text("In flight")
        nodes = page.locator("#client-list td:last-child")
        expect(nodes).to_have_text(["b"])
        page.get_by_role("button", name="meter").focus()
        page.route("**/api/v1/clients?*", move, times=1)
        expect(nodes).to_have_text(["a"])
        expect(page.locator("#client-list button:focus")).to_have_text("meter")


def test_dashboard_shows_the_state_of_a_forward_on_each_node(half_reachable, browser, tmp_path):
    page = browser.new_page()
    page.goto(f"{half_reachable.node.http_address}/#forwards")
    for text in ("On node 'b', the forward hook is failing", "a working", "b failing"):
        expect(page.locator("#forward-list")).to_contain_text(text)
    for width in (375, 1280):
        page.set_viewport_size({"width": width, "height": 700})
        page.screenshot(path=tmp_path / f"forwards-{width}.png")
        assert page.evaluate("document.documentElement.scrollWidth") <= width
    page.close()
