"""A user who can no longer log in has no claim on a ClientID, and leaves no messages to the next one."""

import pytest

from broker import LoginHook
from broker.packet.packets import Publish
from tests.auth.support import PASSWORDS, REFUSED, login, make_broker, paho_client, write_users
from tests.support.peer import Peer, memory_broker, run_async, settle

STORE = 'store.path = "broker.db"\n'


class Login(LoginHook):
    def authenticate(self, client, packet):
        return packet.password == f"{packet.user_name}-secret".encode()


@pytest.mark.parametrize(
    ("before", "owner", "after", "hooks", "is_released"),
    [
        ("", None, PASSWORDS, [], True),
        ("", "unverified", PASSWORDS, [], True),
        ("", None, "", [Login()], True),
        (PASSWORDS, "ann", PASSWORDS, [], True),
        (PASSWORDS, "bob", PASSWORDS, [], False),
        (PASSWORDS, "ann", "", [Login()], False),
        ("", None, PASSWORDS + 'auth.anonymous = "loopback"', [], False),
    ],
)
@run_async
async def test_new_user_gets_an_abandoned_client_id(before, owner, after, hooks, is_released):
    async with make_broker(STORE + before) as broker:
        async with paho_client(
            broker, "boiler", owner, owner and f"{owner}-secret", filters=["a", "$queue/q"]
        ):
            pass
        await broker.publish("a", b"for the former user", qos=1)
    write_users("ann2", "bob")
    async with make_broker(STORE + after, hooks=hooks) as broker:
        if not is_released:
            assert await login(broker, "ann2", "ann2-secret", client_id="boiler") == REFUSED
            return
        await broker.queues.publish("program", "q", b"x")
        async with paho_client(broker, "boiler", "ann2", "ann2-secret", filters=["$queue/q"]) as boiler:
            assert not boiler.present
            await boiler.received()
            assert await boiler.received() == ["$queue/q"]
        assert await login(broker, "bob", "bob-secret", client_id="boiler") == REFUSED
        await broker.delete_session("boiler")
        async with paho_client(broker, "boiler", "bob", "bob-secret", filters=["$queue/q"]):
            assert not (await broker.queues.describe_client("boiler")).active


@run_async
async def test_queue_client_of_the_program_stays_reserved():
    async with make_broker() as broker:
        async with broker.queues.subscribe("billing", "q"):
            pass
        async with paho_client(broker, "billing", "ann", "ann-secret", filters=["$queue/q"]):
            assert not (await broker.queues.describe_client("billing")).active


@pytest.mark.parametrize(("count", "clean_start", "lost"), [(25, False, 25), (0, False, 0), (25, True, 0)])
@run_async
async def test_backlog_of_the_former_owner_is_logged_and_counted(count, clean_start, lost, tmp_path, caplog):
    async with memory_broker(store=tmp_path / "broker.db") as broker:
        boiler = Peer(broker)
        await boiler.connect("boiler", properties={"session_expiry_interval": 3600, "receive_maximum": 5})
        await boiler.subscribe("a", qos=1)
        for _ in range(count):
            await broker.publish("a", b"x", qos=1)
        for _ in range(min(count, 5)):
            await boiler.expect(Publish)
        boiler.drop()
        await settle(broker, "boiler")
    async with memory_broker(store=tmp_path / "broker.db", hooks=[Login()]) as broker:
        credentials = {"user_name": "ann", "password": b"ann-secret"}
        connack = await Peer(broker).connect("boiler", clean_start=clean_start, **credentials)
        assert (connack.reason_code, connack.session_present) == (0, False)
        assert broker.stats.dropped["not_authorized"] == broker.stats.drops == lost
    warning = "session 'boiler': dropped 25 waiting messages of an anonymous user"
    assert (warning in caplog.text) == ("waiting messages" in caplog.text) == bool(lost)
