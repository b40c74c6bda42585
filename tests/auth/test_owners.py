"""A user who can no longer log in has no claim on a ClientID, and leaves no messages to the next one."""

import pytest

from broker import LoginHook
from tests.auth.support import PASSWORDS, REFUSED, login, make_broker, paho_client, write_users
from tests.support.peer import run_async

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
