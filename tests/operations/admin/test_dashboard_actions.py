"""The dashboard in Chromium: views follow the broker, and a button does what it says, once."""

import json
import re

import pytest

from broker.packet.packets import Disconnect, Publish
from tests.auth.support import entry
from tests.forwards.support import COLUMNS, HTTP, Plant, forward
from tests.operations.admin.chromium import browser as browser
from tests.operations.admin.pages import expect
from tests.operations.admin.pages import operator as operator
from tests.operations.admin.support import TOKEN
from tests.support.peer import Peer
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full
ODD_NAMES = {"dot": ".", "dots": "..", "emoji": "😀" * 2000}


@pytest.fixture
def secured(start, tmp_path):
    (tmp_path / "passwords").write_text(entry("ann"))
    (tmp_path / "rules").write_text("user ann\ntopic write sensors/1/#\n")
    return start(f"auth.password_file={tmp_path}/passwords", f"acl.file={tmp_path}/rules")


def log_in(site, client_id, user_name):
    async def connect():
        peer = Peer(site.broker)
        await peer.connect(client_id, user_name=user_name, password=b"ann-secret")
        return peer

    return site.run(connect())


def retained(site):
    return sorted(site.column("retained", "topic"))


# ---- open views follow the broker


def test_client_dialog_follows_the_device(site, operator):
    site.connect("meter", "news", offline=True)
    site.publish_all(["news"] * 2, qos=1)
    operator.open(site, "clients")
    operator.button("meter").click()
    operator.shows("#client-facts", "Queued2")
    site.connect("meter")
    operator.shows("#client-facts", "Stateonline")
    operator.button("Disconnect").click()
    operator.shows("#client-list", "disconnected by an operator")
    site.connect("meter")
    operator.button("meter").click()
    operator.button("Delete session").click()
    operator.shows("#client-list", "an operator deleted its session")
    assert re.search('"meter".*1 subscription.*online and will be disconnected', operator.questions[0])


def test_device_that_returns_during_the_confirmation_is_not_cut_off_unasked(site, operator):
    site.connect("meter", "news", offline=True)
    operator.open(site, "clients")
    operator.button("meter").click()
    operator.answer = lambda: len(operator.questions) == 1 and site.connect("meter")
    with operator.page.expect_event("dialog", lambda question: "will be disconnected" in question.message):
        operator.button("Delete session").click()
    assert site.column("clients", "client_id") == ["meter"]


def test_queue_dialog_follows_the_queue(site, operator):
    site.publish_all(["$queue/mail"], qos=1)
    operator.open(site, "queues")
    operator.button("mail").click()
    operator.page.get_by_label("Newest messages to keep").fill("1")
    site.publish_all(["$queue/mail"] * 2, qos=1)
    operator.shows("#log-facts", "Messages3")
    expect(operator.page.get_by_label("Newest messages to keep")).to_have_value("1")
    site.request("DELETE", "queues/mail")
    expect(operator.dialog).to_contain_text("There is no queue 'mail'")
    expect(operator.button("Delete queue")).to_be_hidden()


def test_user_dialog_follows_the_rules_until_they_are_edited(secured, operator):
    operator.open(secured, "users")
    operator.button("ann").click()
    field = operator.dialog.get_by_label("Rules")
    secured.request("POST", "rules", {"user_name": "ann", "rules": ["read a"]})
    expect(field).to_have_value("read a")
    field.fill("read b")
    secured.request("POST", "rules", {"user_name": "ann", "rules": ["read c"], "keep": True})
    operator.shows("#user-list", "read c")
    operator.button("Save rules").click()
    expect(field).to_have_value("read c\nread b")


def test_open_dialog_says_that_the_broker_is_gone(site, operator):
    site.connect("meter")
    operator.open(site, "clients")
    operator.button("meter").click()
    expect(operator.dialog).to_contain_text("online")
    site.run(site.broker.stop())
    expect(operator.dialog).to_contain_text("Cannot reach the broker.")


def test_result_of_an_action_does_not_outlive_its_truth(secured, operator):
    operator.open(secured, "users")
    operator.button("ann").click()
    operator.page.route("**/api/v1/rules", lambda route: route.abort(), times=1)
    operator.button("Save rules").click()
    expect(operator.dialog).to_contain_text("The broker did not answer")
    expect(operator.dialog).not_to_contain_text("Cannot reach")
    expect(operator.page.locator("[aria-busy]")).to_have_count(0)
    operator.button("Save rules").click()
    expect(operator.dialog).to_contain_text("The rules are in force.")
    secured.request("DELETE", "users/ann")
    expect(operator.dialog).to_contain_text("This name is in no password file")
    expect(operator.dialog).not_to_contain_text("in force")


def test_focus_stays_with_its_device_while_rows_move(site, operator):
    for name in "abc":
        site.connect(name)
    operator.open(site, "clients")
    names = operator.page.locator("#client-list td button")
    expect(names).to_have_text(["a", "b", "c"])
    operator.button("c").focus()
    site.run(site.broker.disconnect("c"))
    expect(names).to_have_text(["c", "a", "b"])
    site.connect("c")
    expect(names).to_have_text(["a", "b", "c"])
    operator.page.keyboard.press("Enter")
    expect(operator.page.locator("#client-name")).to_have_text("c")


def test_focus_stays_with_its_topic(site, operator):
    site.publish_all(["b"], retain=True)
    operator.open(site, "topics")
    operator.topic("b").focus()
    site.publish_all(["a"], retain=True)
    expect(operator.topic("a")).to_be_visible()
    expect(operator.topic("b")).to_be_focused()


# ---- a button does what it says, once


def test_retained_message_and_branch_have_a_button_each(site, operator):
    site.publish_all(["dev/lamp", "dev/lamp/config", "dev/lamp/avail", "dev/fan"], retain=True)
    operator.open(site, "topics")
    operator.page.get_by_label("Topic filter", exact=True).fill("dev/+")
    operator.button("Watch").click()
    expect(operator.topic("dev")).to_have_text("dev2")
    operator.topic("dev/lamp").click()
    operator.button("Delete retained message").click()
    operator.shows("#selected", "Deleted")
    assert retained(site) == ["dev/fan", "dev/lamp/avail", "dev/lamp/config"]
    operator.topic("dev").click()
    operator.button("Delete retained branch").click()
    operator.shows("#selected", "Deleted 3")
    assert "3 retained messages" in operator.questions[-1] and retained(site) == []


def test_double_click_and_impatience_publish_once(site, operator):
    gate = site.connect("gate", "gate/#", qos=0)
    page = operator.page
    operator.open(site, "topics")
    page.fill("#publish [name=topic]", "gate/toggle")
    box = operator.button("Publish").bounding_box()
    page.mouse.move(box["x"] + 5, box["y"] + 5)
    for click_count in (1, 2):  # the broker answers between the two clicks
        page.mouse.down(click_count=click_count)
        page.mouse.up(click_count=click_count)
        operator.shows("#publish", "Published.")
    expect(page.locator("[aria-busy]")).to_have_count(0)
    held = []
    page.route("**/publish", lambda route: held.append(route))
    page.fill("#publish [name=topic]", "gate/slow")
    for _ in range(3):
        page.keyboard.press("Enter")
    with page.expect_response("**/status"):
        pass
    assert len(held) == 1
    held[0].continue_()
    assert [site.run(gate.expect(Publish)).topic_name for _ in range(2)] == ["gate/toggle", "gate/slow"]


def test_trim_deletes_only_the_messages_that_it_named(site, operator):
    site.publish_all(["$queue/mail"] * 5, qos=1)
    operator.open(site, "queues")
    operator.button("mail").click()
    operator.page.get_by_label("Newest messages to keep").fill("2")
    operator.answer = lambda: site.publish_all(["$queue/mail"] * 4, qos=1) or True
    operator.button("Trim").click()
    expect(operator.dialog).to_contain_text("Deleted 3 messages.")
    assert '3 messages of the queue "mail"' in operator.questions[0]


def test_questions_show_long_names_whole_and_say_what_else_goes(site, operator):
    name = "urn:dev:acme:factory-hamburg:building-12:line-A:station-7:temperature-sensor"
    site.connect(name, "news", offline=True)
    site.publish_all([f"{name}/config"], retain=True)
    operator.open(site, "clients")
    operator.page.locator("#client-list").get_by_title(name).click()
    operator.button("Delete session").click()
    expect(operator.dialog).to_have_count(0)
    assert name in operator.questions[0] and "arrive meanwhile are deleted too" in operator.questions[0]
    operator.open(site, "topics")
    operator.topic(name).click()
    operator.button("Delete retained branch").click()
    operator.shows("#selected", "Deleted 1")
    assert f"{name}/#" in operator.questions[1]


def test_ban_asks_first_and_counts_the_disconnected(site, operator):
    for client_id, user_name in (("a", "ann"), ("b", "ann"), ("c", "bob")):
        site.connect(client_id, user_name=user_name)
    operator.open(site, "users")
    operator.page.select_option("#ban-add [name=kind]", "user_name")
    operator.page.fill("#ban-add [name=value]", "ann")
    operator.answer = lambda: len(operator.questions) == 2
    operator.button("Ban and disconnect").click()
    expect(operator.page.locator("[aria-busy]")).to_have_count(0)
    assert 'the user "ann"' in operator.questions[0] and not site.get("bans")["items"]
    operator.button("Ban and disconnect").click()
    operator.shows("#ban-add", "Disconnected 2 clients.")
    assert site.column("clients", "client_id") == ["c"]


def test_form_with_an_error_saves_nothing(secured, operator):
    operator.open(secured, "users")
    operator.page.get_by_label("For every client").fill("read news")
    anonymous = operator.page.get_by_label("For anonymous clients")
    anonymous.fill("read a\nwrote b")
    form = operator.page.locator("form", has=anonymous)
    form.get_by_role("button").click()
    expect(form).to_contain_text("nvalid rule 'wrote b'")
    assert secured.get("common-rules").items() >= {"everyone": [], "anonymous": []}.items()
    expect(operator.page.get_by_label("For every client")).to_have_value("read news")


# ---- dead letters


def test_retry_that_fails_again_is_listed_again_and_can_be_deleted(operator, tmp_path):
    history = forward(f"sqlite:///{tmp_path}/history.db", columns=COLUMNS, types={"celsius": "number"})
    with Plant(history, http=HTTP) as plant:
        plant.send("unavailable")
        operator.open(plant, "forwards")
        expect(operator.page.locator("#forward-list code").first).to_have_text("pybroker ctl dead history")
        operator.button("1 dead letter").click()
        expect(operator.dialog).to_contain_text("Index 1")
        operator.button("Retry").click()
        expect(operator.dialog).to_contain_text("Newer messages of those topics may have been handled since.")
        expect(operator.dialog).to_contain_text("Index 2")
        operator.button("Delete").click()
        expect(operator.dialog).to_contain_text("There are no dead letters.")
        expect(operator.page.locator("#state")).to_have_text("Ready")


def test_phone_shows_whole_dead_letters_and_deletes_those_that_it_named(site, operator):
    long = json.dumps({"filler": "x" * 2000, "last": "the very end"})
    for payload in (long, b"\xff\xfe\x01", "third"):
        site.publish_all(["$queue/mail"], payload, qos=1)
    site.reject_all("mail", "mailers", 3)
    operator.use_phone()
    operator.open(site, "queues")
    operator.button("3").click()
    rows = operator.dialog.locator("tbody tr")
    expect(rows.first.get_by_text("rejected")).to_be_visible()
    expect(rows.nth(1)).to_contain_text("base64")
    rows.first.get_by_role("button", name="whole payload").click()
    expect(rows.first).to_contain_text("the very end")
    assert operator.dialog.evaluate("dialog => dialog.scrollWidth <= dialog.clientWidth")
    rows.nth(1).get_by_role("button", name="Delete").click()
    expect(rows).to_contain_text(["the very end", "third"])
    expect(rows).to_have_count(2)

    def fail_another():
        site.publish_all(["$queue/mail"], "late", qos=1)
        return site.reject_all("mail", "mailers", 1)

    operator.answer = fail_another
    operator.button("Delete all").click()
    expect(rows).to_have_text([re.compile("late")])
    assert "2 dead letters" in operator.questions[-1]


def fail_job(site, payload):
    site.publish_all(["$queue/mail"], payload, qos=1)
    return site.reject_all("mail", "mailers", 1)


def test_delete_all_spares_dead_letters_that_replace_those_that_it_named(site, operator):
    fail_job(site, "old")
    operator.open(site, "queues")
    operator.button("1").click()
    operator.answer = lambda: site.request("DELETE", "dead-letters/mail") and fail_job(site, "unseen")
    operator.button("Delete all").click()
    expect(operator.dialog).to_contain_text("Deleted 0 messages.")
    assert site.column("dead-letters/mail", "payload") == ["unseen"]


def test_row_acts_on_its_own_dead_letter_and_keeps_the_focus(site, operator):
    for name in ("first", "second"):
        site.request("DELETE", "queues/mail")  # so both jobs have the index 1
        fail_job(site, f"{name} {'x' * 700} end of {name}")
    operator.open(site, "queues")
    operator.button("2").click()
    rows = operator.dialog.locator("tbody tr")
    rows.last.get_by_role("button", name="whole payload").press("Enter")
    expect(rows.last).to_contain_text("end of second")
    expect(rows.last).to_be_focused()
    expect(rows.first).not_to_contain_text("end of")
    for remaining in (["first"], []):
        expect(operator.page.locator("[aria-busy]")).to_have_count(0)
        rows.last.get_by_role("button", name="Delete").press("Enter")
        expect(rows).to_have_count(len(remaining))
        expect(rows).to_contain_text(remaining)
        expect(rows if remaining else operator.button("Close")).to_be_focused()
    assert '"$queue/mail"' in operator.questions[0]


def test_reader_opens_dead_letters_but_cannot_change_them(operator, tmp_path):
    history = forward(f"sqlite:///{tmp_path}/history.db", columns=COLUMNS, types={"celsius": "number"})
    with Plant(history, http={**HTTP, "read_token": TOKEN}) as plant:
        plant.send("unavailable")
        operator.open(plant, "forwards")
        operator.button("1 dead letter").click()
        expect(operator.dialog).to_contain_text("must be a finite number")
        expect(operator.dialog.locator("button:visible:not(.link)")).to_have_text(["Close"])


# ---- any legal name opens


@pytest.mark.parametrize("name", ODD_NAMES.values(), ids=ODD_NAMES)
def test_odd_client_opens_and_disconnects(site, operator, name):
    site.connect(name, offline=True)
    peer = site.connect(name, "news")
    operator.use_phone()
    operator.open(site, "clients")
    row = operator.page.locator("#client-list tbody tr")
    expect(row).to_have_count(1)
    assert row.bounding_box()["height"] < 250
    row.get_by_role("button").click()
    operator.shows("#subscription-list", "news")
    operator.button("Explain a topic").click()
    operator.button("Explain").click()
    operator.shows("#explanation", "The client is connected.")
    operator.page.go_back()
    row.get_by_role("button").click()
    operator.button("Disconnect").click()
    site.run(peer.expect(Disconnect))


def test_long_topics_have_one_row_each_and_can_be_deleted(site, operator):
    names = ["😀" * 2000 + end for end in "ab"]
    operator.watch(site)
    site.publish_all(names, retain=True)
    expect(operator.page.locator("#tail .message")).to_have_count(2)
    operator.topic(names[0]).click()
    expect(operator.page.locator("#tree .node")).to_have_count(2)
    operator.button("Delete retained message").click()
    expect(operator.page.locator("#tree .node")).to_have_count(1)
    assert retained(site) == names[1:]


def test_user_and_queue_named_like_a_parent_folder_can_be_removed(secured, operator):
    secured.request("POST", "users", {"user_name": "..", "password": "secret", "iterations": 1})
    secured.publish_all(["$queue/.."], qos=1)
    operator.open(secured, "users")
    operator.button("..").click()
    operator.button("Remove user").click()
    operator.shows("#user-result", "Removed")
    operator.page.get_by_role("link", name="Queues").click()
    operator.button("..").click()
    operator.button("Delete queue").click()
    operator.shows("#queue-list", "There are no queues.")
    assert secured.request("GET", "users/..")[0] == 404


# ---- the words are true


def test_badge_names_the_retained_value_and_goes_when_it_expires(site, operator):
    operator.watch(site)
    sensor = site.connect("sensor")
    site.publish_all(["e/mixed"], "A", retain=True)
    site.publish_all(["e/mixed"], "B")
    brief = Publish("e/brief", b"C", retain=True, properties={"message_expiry_interval": 600})

    async def send():
        sensor.send(brief)

    site.run(send())
    wait_until(lambda: retained(site) == ["e/brief", "e/mixed"])
    expect(operator.topic("e/mixed")).to_have_text("mixedBretained: A")
    expect(operator.topic("e/brief")).to_have_text("briefCretained")
    operator.topic("e/mixed").click()
    expect(operator.page.locator("#selected pre")).to_have_text(["B", "A"])
    site.advance(601)
    expect(operator.topic("e/brief")).to_have_count(0)


def test_explain_advises_a_publisher_and_follows_the_repair(secured, operator):
    secured.run(log_in(secured, "sensor", "ann").publish("sensors/2/t", b"", qos=1))
    operator.open(secured, "explain")
    operator.page.fill("#explain-form [name=client]", "sensor")
    operator.page.fill("#explain-form [name=topic]", "sensors/2/t")
    operator.button("Explain").click()
    operator.shows("#explanation", "add 'topic write sensors/2/t'")
    expect(operator.page.locator("#explanation")).not_to_contain_text("topic read")
    secured.request("POST", "rules", {"user_name": "ann", "rules": ["write sensors/#"]})
    operator.shows("#explanation", "no known access rule denies that now")


def test_mistyped_user_name_is_shown(secured, operator):
    operator.open(secured, "clients")
    operator.shows("#client-list", "No device has connected yet.")
    log_in(secured, "sensor", "anm")
    operator.shows("#client-list", "anm")
    operator.button("sensor").first.click()
    operator.shows("#client-facts", "Useranm")


def test_sign_out_forgets_the_token_and_what_was_shown(start, operator):
    site = start(f"http.token={TOKEN}")
    site.connect("meter")
    operator.open(site, "clients")
    operator.shows("#client-list", "meter")
    operator.button("Sign out").click()
    expect(operator.page.get_by_label("Token")).to_be_visible()
    expect(operator.button("Sign out")).to_be_hidden()
    assert "meter" not in operator.page.locator("#client-list").text_content()
    assert operator.page.evaluate("sessionStorage.length") == 0
