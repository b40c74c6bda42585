"""What the broker keeps of users that are not, or no longer, in the password file."""

from pathlib import Path

import pytest

from broker import Version
from broker.packet.packets import Puback, Publish
from tests.auth.support import PASSWORDS, login, make_broker, write_users
from tests.message_log.files import read_log
from tests.support.peer import Peer, run_async, settle

PERSISTENT = {"clean_start": False, "properties": {"session_expiry_interval": 3600}}
PAYLOADS = [b"%d" % number for number in range(5)]


async def join(broker, user):
    peer = Peer(broker, Version.MQTT_5)
    await peer.connect(user, user_name=user, password=f"{user}-secret".encode(), **PERSISTENT)
    await peer.subscribe("$share/g/t", qos=1)
    return peer


async def give_messages_to(broker, user):
    member = await join(broker, user)
    for payload in PAYLOADS:
        await broker.publish("t", payload, qos=1)
        await member.expect(Publish)
    return member


async def expect_messages(broker, member):
    await broker.sweep()
    for payload in PAYLOADS:
        packet = await member.expect(Publish)
        assert packet.payload == payload
        member.send(Puback(packet.packet_id))
    await member.expect_nothing()


@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize("other_joins", ["before", "after"])
@run_async
async def test_removed_user_hands_over_shared_messages(is_connected, other_joins):
    async with make_broker(listen="memory:") as broker:
        removed = await give_messages_to(broker, "ann")
        other = await join(broker, "bob") if other_joins == "before" else None
        if not is_connected:
            removed.drop()
            await settle(broker, "ann")
        write_users("bob")
        await broker.reload()
        await settle(broker, "ann")
        await broker.sweep()
        await expect_messages(broker, other or await join(broker, "bob"))


@pytest.mark.parametrize("is_removed", [True, False])
@run_async
async def test_shared_messages_wait_over_a_restart_only_for_a_user_that_can_return(is_removed):
    async with make_broker(listen="memory:", store="broker.db") as broker:
        await give_messages_to(broker, "ann")
    if is_removed:
        write_users("bob")
    async with make_broker(listen="memory:", store="broker.db") as broker:
        other = await join(broker, "bob")
        if is_removed:
            await expect_messages(broker, other)
        else:
            await broker.reload()
            await broker.sweep()
            await other.expect_nothing()


@pytest.mark.parametrize(
    ("user", "password", "logged"),
    [
        ("ann", "ann-secret", "ann"),
        ("ann", "wrong", "ann"),
        ("ann-secret", "ann", None),
        ("ann-secret", None, None),
    ],
)
@run_async
async def test_message_log_omits_unknown_user_names(user, password, logged):
    async with make_broker(PASSWORDS + 'message_log.path = "log"') as broker:
        await login(broker, user, password)
    events = read_log(Path("log"), "events")
    assert [event.get("u") for event in events if event["ev"] == "connect"] == [logged]
    assert "ann-secret" not in str(events)


@pytest.mark.parametrize("subject", [{"user_name": "ann"}, {"client_id": "ann"}])
@run_async
async def test_banned_member_hands_over_shared_messages(subject):
    async with make_broker(listen="memory:") as broker:
        await give_messages_to(broker, "ann")
        other = await join(broker, "bob")
        await broker.sweep()
        await broker.ban(**subject)
        await settle(broker, "ann")
        await expect_messages(broker, other)
