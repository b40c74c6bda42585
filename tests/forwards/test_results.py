"""What an operator sees of the rows, answers and settings of a forward."""

import html
import json
from urllib.parse import quote_plus

import pytest

from tests.forwards.support import COLUMNS, HTTP, Plant, forward


def test_latest_row_and_empty_columns(database, ctl):
    columns = {"note": "$.note", "Humidity": "$.Humidity", "watts": "$.watts"}
    history = forward(database.url, columns=columns, types={"watts": "number"}, unfit="null")
    with Plant(history, http=HTTP) as plant:
        assert " of history" not in ctl(plant, "forwards")
        plant.send({"watts": 1, "humidity": 40}, {"note": "a\n\x1b" + "b" * 9000, "watts": "off"})
        shown = ctl(plant, "forwards")
        assert "note='a  bbb" in shown and "watts=NULL" in shown and len(shown) < 1500
        assert "got 'off'" in shown and "empty columns of history: Humidity\n" in shown
        plant.send({"Humidity": 40})
        assert "empty columns" not in ctl(plant, "forwards")


@pytest.mark.parametrize("unfit", ["dead_letter", "null"])
def test_unfit_value_costs_the_row_unless_null_is_chosen(database, unfit, ctl):
    database.query("CREATE TABLE states (v int NOT NULL, at timestamp, x real, flag boolean, i int, t text)")
    odd = [("at", 0), ("x", ""), ("x", "None"), ("x", [1]), ("flag", "OPEN"), ("i", 1.5), ("t", "\0")]
    if unfit == "null":
        odd.append(("i", 2**63))
    columns = {name: f"$.{name}" for name in ("v", *dict(odd))}
    kept = len(odd) if unfit == "null" else 0
    with Plant(forward(database.url, columns=columns, unfit=unfit), http=HTTP) as plant:
        plant.send({"v": "off", "x": "off"}, *({"v": 1, name: value} for name, value in odd))
        [status] = json.loads(ctl(plant, "forwards", "--json"))
    assert (status["nulls"], status["dead_letters"]) == (kept, 1 + len(odd) - kept)
    assert database.query("SELECT * FROM states") == [(1, None, None, None, None, None)] * kept


def test_value_beyond_the_size_of_its_column_is_unfit(postgresql):
    postgresql.query("CREATE TABLE states (i smallint, t varchar(2))")
    with Plant(forward(postgresql.url, columns={"i": "$.i", "t": "$.t"}, unfit="null")) as plant:
        plant.send({"i": -32768, "t": "abc"}, {"i": 32768, "t": "ab"})
    assert set(postgresql.query("SELECT * FROM states")) == {(-32768, None), (None, "ab")}


@pytest.mark.parametrize(
    ("body", "state"),
    [
        ('{"ok": false, "error": "not_in_channel"}', "failing"),
        ('{"ok": true, "message": {"ok": false}}', "working"),
        ('["ok", false]', "working"),
        ('"ok": false', "working"),
    ],
)
def test_refusal_within_a_200_keeps_the_message(webhook, ctl, body, state):
    webhook.answer = lambda request: (200, {}, body)
    with Plant(forward(webhook.url), http=HTTP) as plant:
        plant.send(b"1")
        shown = ctl(plant, "forwards")
        assert state in shown and f"last answer of history: 200 OK: {body}" in shown
        plant.use_up_retries()
        webhook.requests.clear()
        webhook.answer = lambda request: 200
        plant.wait()
        assert webhook.payloads == [1] * (state == "failing") and plant.errors() == []


@pytest.mark.parametrize(
    "escape",
    [str, quote_plus, html.escape, lambda text: json.dumps(text).replace("/", r"\/"), ("." * 180).__add__],
)
def test_answer_is_shown_without_secrets(webhook, ctl, monkeypatch, caplog, escape):
    secret = 'hush/é "&'
    monkeypatch.setenv("HOOK_TOKEN", secret)
    echo = escape(f"{secret} /chat/hush-path hush-path hush2 hush3 hush4 hush5 bWU6aHVzaDU=")
    webhook.answer = lambda request: (400, {}, f"chat not found {echo}")
    url = webhook.url.replace("//", "//me:hush5@") + "/chat/hush-path?key=hush2"
    options = {"headers": {"Key": "Bearer hush3"}, "body": {"a": "{secret}", "token": "hush4"}}
    with Plant(forward(url, secret_variable="HOOK_TOKEN", **options), http=HTTP) as plant:
        plant.send(b"1")
        letters = ctl(plant, "dead", "history")
        for shown in (ctl(plant, "forwards"), letters, caplog.text):
            assert "chat not found" in shown and "hush" not in shown and "bWU6" not in shown
    assert "$share" not in letters and "Reject:" not in letters


def test_exclusion_that_cannot_match_is_named(webhook):
    useless = ["plant/test", "plant/test*/state", "other/#"]
    with Plant() as plant:
        exclude = [*useless, "plant/test/#", "+/rig/state"]
        notes = plant.reload(forward(webhook.url, exclude=exclude, overflow="reject")).notes
    assert [each.split("'")[1] for each in notes] == useless


@pytest.mark.parametrize(("status", "body"), [(201, {"ok": "$.ok"}), (200, {"ok": "$.ok"}), (201, {"a": 1})])
def test_stored_record_in_an_answer_is_no_refusal(webhook, status, body):
    webhook.answer = lambda request: (status, {}, json.dumps({"ok": False} | request.body))
    with Plant(forward(webhook.url, body=body)) as plant:
        plant.send({"ok": False})
        plant.wait()
        assert len(webhook.requests) == 1 and not plant.problems()


def test_number_beyond_the_precision_of_its_column_is_unfit(postgresql):
    postgresql.query("CREATE TABLE states (n serial, machine text, celsius numeric(4, 1))")
    with Plant(forward(postgresql.url, columns=COLUMNS, unfit="null")) as plant:
        plant.send(6553.5, 999.94, 999.95, -1000, "-999.9")
    rows = postgresql.query("SELECT celsius::float FROM states ORDER BY n")
    assert [each for (each,) in rows] == [None, 999.9, None, None, -999.9]


def test_unfit_values_leave_a_warning_and_a_metric(sqlite, caplog):
    history = forward(sqlite.url, columns=COLUMNS, types={"celsius": "integer"}, unfit="null")
    with Plant(history, http=HTTP) as plant:
        plant.send(12.5, 1)
        plant.send(13.5)
        assert 'pybroker_forward_nulls_total{forward="history"} 2\n' in plant.metrics()
    assert caplog.text.count("must be a whole number for the column celsius") == 1


def test_latest_row_is_encoded_once(sqlite, ctl, monkeypatch):
    encoded = []
    monkeypatch.setattr("broker.forwards.destination.to_text", lambda value: encoded.append(value) or "text")
    with Plant(forward(sqlite.url, columns={"document": "$"}), http=HTTP) as plant:
        plant.send({"a": 1})
        assert ctl(plant, "forwards") == ctl(plant, "forwards")
    assert encoded.count({"a": 1}) == 1
