"""In Chromium: pages stay true, and every name opens, by keyboard, on a phone and behind nginx."""

import json
import re

import pytest

from broker import Reject, Unavailable
from broker.packet.packets import Publish
from tests.auth.support import entry
from tests.auth.test_default_proxies import proxy
from tests.dynamic_security import support as dynsec
from tests.operations.admin.chromium import MARKUP
from tests.operations.admin.chromium import browser as browser
from tests.operations.admin.pages import expect
from tests.operations.admin.pages import operator as operator
from tests.operations.admin.support import TOKEN
from tests.project.manual import ROOT, blocks_under
from tests.support.peer import Peer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


def long_reading(temperature):
    return json.dumps({"pad": "x" * 600, "temp": temperature})


def miss_live_messages(operator):
    """As if the page were closed, or the broker sampled."""
    nothing = {"sequence": 0, "topics": [], "tail": []}
    operator.page.route("**/api/v1/topics?*", lambda route: route.fulfill(json=nothing))


# ---- nothing is stale or false


@pytest.mark.parametrize("was_seen_live", [False, True])
def test_long_retained_payload_follows_a_change_that_the_page_missed(site, operator, was_seen_live):
    if was_seen_live:
        operator.watch(site)
    site.publish_all(["boiler"], long_reading(11), retain=True)
    operator.open(site, "topics")
    operator.topic("boiler").click()
    operator.shows("#selected pre", '"temp": 11')
    miss_live_messages(operator)
    site.publish_all(["boiler"], long_reading(99), retain=True)
    operator.shows("#selected pre", '"temp": 99')


def test_open_topic_keeps_its_message_while_the_tree_changes(site, operator):
    site.publish_all(["house/m"], b"21.5", retain=True)
    operator.open(site, "topics")
    operator.topic("house/m").click()
    miss_live_messages(operator)
    site.publish_all([f"house/{number}" for number in range(250)], retain=True)
    operator.shows("#tree", "Show more")
    expect(operator.topic("house/m")).to_have_count(0)
    operator.shows("#selected", "21.5")
    site.request("DELETE", "retained/house/m")
    operator.shows("#selected", "no retained message")


def test_retry_after_a_deletion_keeps_the_order(site, operator):
    handled = []
    is_fixed = False

    @site.broker.on("readings")
    async def save(value: int):
        if not is_fixed:
            raise Reject(f"cannot save {value}")
        handled.append(value)

    wait_until(lambda: site.get("handlers")["items"])
    for value in "12345":
        site.publish_all(["readings"], value, qos=1)
    operator.open(site, "queues")
    operator.follow("#handler-list", "5")
    operator.dialog.locator("tr", has_text="cannot save 3").get_by_role("button", name="Delete").click()
    operator.shows("#failed-total", "4 messages")
    is_fixed = True
    operator.button("Retry all").click()
    operator.shows("#failed-list", "no dead letters")
    wait_until(lambda: len(handled) == 4)
    assert handled == [1, 2, 4, 5]


def test_phone_tells_handlers_apart_and_shows_which_fails(site, operator, tmp_path):
    errors = [Unavailable(f"no database {MARKUP}")]

    @site.broker.on("plant/+/temperature")
    async def store_temperature_in_celsius(message):
        if errors:
            raise errors[0]

    @site.broker.on("plant/+/temperature")
    async def store_temperature_in_kelvin(message):
        pass

    wait_until(lambda: len(site.get("handlers")["items"]) == 2)
    site.publish_all(["plant/1/temperature"], qos=1)
    operator.use_phone()
    operator.open(site, "queues")
    badges = operator.page.locator("#handler-list td:nth-child(2) > .badge")
    expect(badges).to_have_text(["failing", "active"])
    expect(operator.page.locator("#handler-list").get_by_text(MARKUP).first).to_be_visible()
    expect(operator.page.locator("#consumer-list")).not_to_contain_text("active")
    operator.look(tmp_path, "handlers")
    operator.follow("#handler-list", "@app/store_temperature_in_celsius/plant/*/temperature")
    operator.shows("#log-facts", "no database")
    operator.look(tmp_path, "handler")
    errors.clear()
    operator.shows("#log-facts .badge", "active")
    wait_until(lambda: not any(site.column("handlers", "lag")))
    site.log.lines.clear()


def test_explain_names_the_refusing_role_and_the_disabled_user(start, operator, tmp_path):
    sensor = dynsec.role("sensor", ("subscribePattern", "news"), ("publishClientSend", "secret", False))
    dynsec.write_file(tmp_path / "security.json", [dynsec.user("bob", "sensor")], [sensor])
    site = start(f"dynamic_security.file={tmp_path}/security.json", f"http.token={TOKEN}")
    with dynsec.connect(site.port(), "bob", "probe") as probe:
        probe.ask(Publish("secret", b"x", 1, packet_id=1))
    with dynsec.connect(site.port(), "bob", "display", expiry=600) as display:
        display.subscribe("news", 1)
    site.wait_gone("probe")
    site.wait_gone("display")

    def ask(client_id, topic):
        operator.page.get_by_label("Client ID", exact=True).fill(client_id)
        operator.page.get_by_label("Topic (optional)").fill(topic)
        operator.page.keyboard.press("Enter")

    operator.open(site, "explain")
    ask("probe", "secret")
    operator.shows("#explanation", "the role 'sensor' denies it")
    ask("display", "news")
    operator.shows("#explanation", "will receive")
    with dynsec.Admin(site.port()) as admin:
        admin.change("disableClient", username="bob")
    operator.shows("#explanation", re.compile("does not receive.*user 'bob' is disabled"))
    operator.follow("#explanation", "user 'bob'")
    operator.shows("#user-facts", re.compile(r"disabled\s+role sensor"))


# ---- every name leads somewhere


def test_capacity_opens_and_frees_whatever_takes_the_room(start, operator, tmp_path):
    site = start("capacity.maximum_bytes=8000000")
    site.connect("archive", "news", "$stream/plant", offline=True)
    site.publish_all(["news", "$queue/jobs", "plant"], bytes(300_000), qos=1)
    site.publish_all(["cameras/1", "cameras/2"], b"x" * 400_000, retain=True)
    operator.open(site, "capacity")
    operator.shows("#capacity-contents tbody tr:first-child", re.compile("Retained messages.*80\\d kB"))
    operator.shows("#capacity-backlogs", re.compile(r"archive.* kB[234]\.?\d* MB"))
    operator.look(tmp_path, "capacity")
    for selector, name, action in (
        ("#capacity-backlogs", "archive", "Delete session"),
        ("#capacity-logs", "jobs", "Delete queue"),
        ("#capacity-logs", "plant", "Delete stream"),
    ):
        operator.follow(selector, name)
        operator.button(action).press("Enter")
        expect(operator.page.locator(selector)).not_to_contain_text(name)
    operator.follow("#capacity-retained", "cameras")
    operator.button("Delete retained branch").press("Enter")
    operator.shows("#selected", "Deleted 2.")
    assert site.get("capacity")["memory"]["used_bytes"] < 100_000


def test_dead_letters_outlast_their_queue(site, operator, tmp_path):
    site.publish_all(["$queue/sms"], b"call me", qos=1)
    site.reject_all("sms", "senders", 1)
    operator.open(site, "queues")
    operator.follow("#queue-list", "sms")
    operator.button("Delete queue").press("Enter")
    expect(operator.dialog).to_have_count(0)
    assert "1 dead letter will stay" in operator.questions[0]
    operator.follow("#queue-list", "sms.dead")
    operator.look(tmp_path, "dead-queue")
    operator.button("Read these dead letters").press("Enter")
    operator.shows("#failed-list", "call me")
    operator.look(tmp_path, "dead-letters")


@pytest.fixture
def plant(start, tmp_path):
    """The client `ann` of the user `ann` is denied a topic, and `typo` is refused."""
    (tmp_path / "passwords").write_text(entry("ann"))
    (tmp_path / "rules").write_text("user ann\ntopic readwrite house/#\ntopic read $queue/jobs\n")
    site = start(f"auth.password_file={tmp_path}/passwords", f"acl.file={tmp_path}/rules")

    async def play():
        await Peer(site.broker).connect("typo", user_name="anm", password=b"ann-secret")
        peer = Peer(site.broker)
        await peer.connect("ann", user_name="ann", password=b"ann-secret")
        await peer.subscribe("house/+/temp", "$queue/jobs", qos=1)
        await peer.publish("valves/7", b"x", qos=1)

    site.run(play())
    site.publish_all(["house/kitchen/temp", "house/hall/light"], b"21.5", retain=True)
    site.run(site.broker.ban(user_name="eve"))
    return site


@pytest.mark.parametrize(
    ("page", "steps", "selector", "text"),
    [
        ("overview", [("#problems", "'typo'")], "#client-facts", "refused"),
        ("overview", [("#problems", "user 'ann'")], "#user-facts", "Connections1"),
        ("overview", [("#problems", "'valves/7'")], "#selected-name", "valves/7"),
        ("clients", [("#client-list", "valves/7")], "#selected-name", "valves/7"),
        ("clients", [("#client-list td:nth-child(2)", "ann")], "#user-facts", "Connections1"),
        ("clients", [("#client-list", "anm")], "#user-facts", "in no password file"),
        ("clients", [("#client-list", "ann"), ("#client-facts", "ann")], "#user-facts", "Connections1"),
        ("clients", [("#client-list", "ann"), ("#subscription-list", "house/+/temp")], "#tree", "kitchen"),
        (
            "clients",
            [("#client-list", "ann"), ("#subscription-list", "$queue/jobs")],
            "#log-facts",
            "Messages0",
        ),
        ("users", [("#user-list", "house/#")], "#tree", "hall"),
        ("users", [("#user-list", "ann"), ("#user-dialog", "Show its devices")], "#client-list", "valves/7"),
        ("users", [("#ban-list", "eve")], "#user-facts", "in no password file"),
        ("queues", [("#consumer-list", "ann")], "#client-facts", "online"),
        ("queues", [("#consumer-list", "jobs")], "#log-facts", "Messages0"),
    ],
)
def test_name_opens(plant, operator, page, steps, selector, text):
    operator.open(plant, page)
    for step in steps:
        operator.follow(*step)
    expect(operator.page.locator(selector)).to_be_visible()
    operator.shows(selector, text)
    assert operator.page.evaluate("document.activeElement !== document.body")


def test_client_that_is_named_like_a_part_of_the_broker_opens(site, operator):
    site.connect("$program")
    operator.open(site, "clients")
    operator.follow("#client-list", "$program")
    operator.shows("#client-facts", "online")


def test_explanation_links_what_it_mentions(plant, operator, tmp_path):
    operator.open(plant, "clients")
    operator.follow("#client-list", "ann")
    operator.button("Explain a topic").press("Enter")
    expect(operator.page.locator("#explain-form [name=topic]")).to_be_focused()
    operator.page.keyboard.type("garage/door\n")
    operator.follow("#explanation", "user 'ann'")
    operator.shows("#user-facts", "Connections1")
    operator.look(tmp_path, "user")
    operator.close_dialog()
    operator.look(tmp_path, "explain")
    operator.follow("#explanation", "'house/+/temp'")
    operator.shows("#tree", "kitchen")


def test_searches_find_what_rows_show(plant, operator, tmp_path):
    operator.open(plant, "overview")
    operator.shows("#problems", "typo")
    operator.look(tmp_path, "overview")
    operator.page.get_by_role("link", name="Clients").click()
    operator.shows("#client-list", "typo")
    operator.look(tmp_path, "clients")
    for search, name in (("anm", "typo"), ("valves", "ann")):
        operator.page.get_by_label("Search clients").fill(search)
        expect(operator.page.locator("#client-list td:first-child > button")).to_have_text([name])
    operator.page.get_by_role("link", name="Users").click()
    operator.shows("#user-list", "house/#")
    operator.look(tmp_path, "users")
    operator.page.get_by_role("link", name="Topics").click()
    for search, shown, hidden in (
        ("kitchen/temp", "temp", "hall"),
        ("hall/+", "No retained", "light"),
        ("21.", "hall", "No "),
    ):
        operator.page.get_by_label("Topic filter", exact=True).fill(search)
        operator.page.keyboard.press("Enter")
        operator.shows("#tree", shown)
        expect(operator.page.locator("#tree")).not_to_contain_text(hidden)


def test_whole_topic_in_the_search_is_not_lost_in_heavy_traffic(site, operator):
    operator.open(site, "topics")
    operator.page.get_by_label("Topic filter", exact=True).fill("plant/alarm")
    with operator.page.expect_response(re.compile("filter=plant%2Falarm")):
        operator.page.keyboard.press("Enter")
    site.publish_all(["noise"] * 4000 + ["plant/alarm"] + ["noise"] * 4000, b"fire")
    operator.shows("#tail", "plant/alarm")


# ---- phone, keyboard and proxy


def test_topic_opens_in_view_and_gives_the_focus_back(site, operator, tmp_path):
    site.publish_all([f"t{number}" for number in range(60)], b"21.5", retain=True)
    operator.use_phone()
    operator.open(site, "topics")
    operator.topic("t1").click()
    expect(operator.page.locator("#selected pre")).to_be_in_viewport(ratio=1)
    operator.page.keyboard.press("Escape")
    expect(operator.topic("t1")).to_be_focused()
    operator.page.set_viewport_size({"width": 1280, "height": 800})
    operator.page.keyboard.press("Enter")
    operator.look(tmp_path, "topic")
    operator.page.keyboard.press("Tab")
    expect(operator.button("Delete retained message")).to_be_focused()


def test_behind_the_nginx_of_the_manual(start, operator, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = start(f"http.token={TOKEN}")
    second = start(f"http.token={TOKEN}-2")
    [block] = blocks_under(
        ROOT / "docs/operations/http-api.md", "Serve the dashboard behind a reverse proxy", "nginx"
    )
    locations = block.replace("9883", str(site.http_port))
    locations += block.replace("9883", str(second.http_port)).replace("/mqtt/", "/other/")
    site.publish_all(["a//b", "a/b"], retain=True)
    for client_id in ("/plug", "plug"):
        site.connect(client_id)
    page = operator.page
    with proxy("nginx", None, location=locations) as port:
        page.goto(f"http://127.0.0.1:{port}/mqtt#topics")
        page.get_by_label("Token").fill(TOKEN)
        page.keyboard.press("Enter")
        operator.topic("a//b").click()
        operator.button("Delete retained message").click()
        operator.shows("#selected", "Deleted")
        assert site.column("retained", "topic") == ["a/b"]
        page.get_by_role("link", name="Clients").click()
        operator.follow("#client-list", "/plug")
        operator.button("Disconnect").click()
        expect(operator.dialog).to_have_count(0)
        assert site.column("clients", "client_id") == ["plug"]

        with page.expect_request("**/other/api/v1/status") as asked:
            page.goto(f"http://127.0.0.1:{port}/other/")
        assert "authorization" not in asked.value.headers
        page.route("**/api/v1/status", lambda route: route.fulfill(status=502, body="<h1>Bad Gateway</h1>"))
        page.reload()
        operator.shows("#error", "Cannot reach the broker")


def test_page_without_its_files_names_the_missing_slash(site, operator):
    hint = operator.page.get_by_text("must end in a slash")
    operator.open(site, "overview")
    expect(operator.page.locator("#state")).to_have_text("Ready")
    expect(hint).to_be_hidden()
    operator.page.route("**/static/*", lambda route: route.abort())
    operator.page.reload()
    expect(hint).to_be_visible()
