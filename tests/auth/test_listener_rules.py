"""Each listener can have its own ACL, or none."""

from pathlib import Path

import pytest

from tests.auth.support import PASSWORDS, make_broker, paho_client
from tests.support.peer import run_async

OPEN, DEVICES = 0, 1
TABLE = '[[listeners]]\naddress = "127.0.0.1:0"\n'
RULES = 'acl.file = "devices.acl"\n'
ANONYMOUS = 'auth.anonymous = "loopback"\n'
LAYOUTS = {
    "own file": PASSWORDS + TABLE + ANONYMOUS + TABLE + RULES,
    "opts out": PASSWORDS + RULES + TABLE + ANONYMOUS + 'acl.file = ""\n' + TABLE,
}
TOPICS = ["dev/ann/a", "dev/bob/a", "other"]


@pytest.fixture(autouse=True)
def rules(folder):
    Path("devices.acl").write_text("pattern readwrite dev/%u/#\n")


@pytest.mark.parametrize("layout", LAYOUTS)
@run_async
async def test_each_listener_applies_its_own_rules(layout):
    async with (
        make_broker(LAYOUTS[layout], listen=None) as broker,
        paho_client(broker, "app", listener=OPEN, filters=["#"]) as app,
        paho_client(broker, "ann", "ann", "ann-secret", listener=DEVICES, filters=["#"]) as ann,
    ):
        assert [await app.may_publish(topic) for topic in TOPICS] == [True, True, True]
        assert await app.received() == TOPICS
        assert await ann.received() == ["dev/ann/a"]
        assert [await ann.may_publish(topic) for topic in TOPICS] == [True, False, False]
        Path("devices.acl").write_text("pattern readwrite other\n")
        await broker.reload()
        assert [await ann.may_publish(topic) for topic in TOPICS] == [False, False, True]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [(OPEN, OPEN, TOPICS), (OPEN, DEVICES, TOPICS[:1]), (DEVICES, DEVICES, TOPICS[:1])],
)
@run_async
async def test_resumed_session_has_the_rules_of_its_new_listener(restarts, first, second, expected):
    settings = 'store.path = "broker.db"\n' + LAYOUTS["own file"]
    broker = make_broker(settings, listen=None)
    await broker.start()
    try:
        async with paho_client(broker, "ann", "ann", "ann-secret", listener=first, filters=["#"]):
            pass
        if restarts:
            await broker.stop()
            broker = make_broker(settings, listen=None)
            await broker.start()
        for topic in TOPICS:
            await broker.publish(topic, b"x", qos=1)
        async with paho_client(broker, "ann", "ann", "ann-secret", listener=second) as ann:
            for topic in TOPICS:
                await broker.publish(topic, b"x", qos=1)
            assert await ann.received() == expected * 2
    finally:
        await broker.stop()
