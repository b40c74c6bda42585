"""Lamps among thermometers: messages that have none of a forward's fields."""

import pytest

from tests.forwards.support import COLUMNS, HTTP, Plant, forward

LAMPS = [{"state": "ON"}, b"online", b"", b"[]", b"\xff"]


@pytest.fixture(params=["table", "webhook"])
def history(request):
    if request.param == "table":
        return forward(request.getfixturevalue("sqlite").url, columns=COLUMNS)
    return forward(request.getfixturevalue("webhook").url, body=COLUMNS)


def test_lamps_are_skipped_and_counted(history, ctl):
    with Plant(history | {"missing": "skip"}, http=HTTP) as plant:
        plant.send(*LAMPS)
        assert "idle" in ctl(plant, "forwards")
        assert "empty columns of history: celsius" in ctl(plant, "forwards")  # as after a misspelt source
        plant.send(1, *LAMPS, 2)
        assert "empty columns" not in ctl(plant, "forwards")
        assert not plant.problems()
        plant.send(LAMPS[0], b'{"sensor": {"temperature": 2', 3)
        assert plant.errors() == ["Reject: the payload is not JSON"]
        plant.reload(history)
        assert "skipped messages of history: 11\n" in ctl(plant, "forwards")
        assert 'pybroker_forward_skipped_total{forward="history"} 11\n' in plant.metrics()
        assert 'pybroker_forward_saved_total{forward="history"} 3\n' in plant.metrics()


def test_dead_letter_names_the_setting(history):
    with Plant(history) as plant:
        plant.send(*LAMPS)
        assert ['missing = "skip"' in each for each in plant.errors()] == [True] * len(LAMPS)


@pytest.mark.parametrize("missing", [{}, {"missing": "skip"}])
@pytest.mark.parametrize("kind", ["table", "influx"])
def test_number_that_is_not_json_is_never_skipped(sqlite, webhook, kind, missing):
    webhook.answer = lambda request: (204, {}, "")
    table = forward(sqlite.url, columns={"value": "$"})
    history = table if kind == "table" else forward(webhook.url, format="influx")
    numbers = [b"00123", b"+4.5", b".5", b"-5.", b" +1e3\r\n", b"007\0"]
    with Plant(history | missing) as plant:
        plant.send(b"123", b"-4.5", *numbers)
        assert [each.message.payload for each in plant.dead_letters()] == numbers
        assert all('the source "payload"' in each and "skip" not in each for each in plant.errors())
        plant.send(b"online", b"1.2.3", b"+")
        assert len(plant.errors()) == len(numbers) + (0 if missing else 3)


def test_lamp_is_skipped_beside_a_column_for_the_payload(sqlite):
    with Plant(forward(sqlite.url, columns=COLUMNS | {"raw": "payload"}, missing="skip")) as plant:
        plant.send(*LAMPS, 1)
    assert sqlite.query("SELECT celsius FROM states") == [(1,)]


@pytest.mark.parametrize("status", [402, 401])
def test_skipped_message_does_not_end_an_outage(webhook, status):
    webhook.answer = lambda request: status
    with Plant(forward(webhook.url, body=COLUMNS, missing="skip")) as plant:
        plant.send(1)
        for _ in range(12):
            plant.send(LAMPS[0], machine="lamp")
            plant.wait()
        assert "is failing" in plant.problems() and plant.errors() == []
        webhook.answer = lambda request: 200
        plant.wait()
        assert not plant.problems()
