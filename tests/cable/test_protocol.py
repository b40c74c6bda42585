"""The handshake, commands, payloads, whispers, presence and limits, by raw frames."""

import asyncio
import json

import pytest

from broker import Capacity, HookBase, Limits
from broker.packet.packets import Publish
from broker.transport.frames import Opcode
from tests.cable.support import EXTENDED, goodbye, pubsub, serve, summary
from tests.support.peer import Clock, run_async
from tests.support.waiting import until


@pytest.mark.parametrize(
    ("offered", "selected"),
    [
        (f"actioncable-v1-json, {EXTENDED}", EXTENDED),
        ("actioncable-v1-json, actioncable-unsupported", "actioncable-v1-json"),
        ("other, actioncable-unsupported", "actioncable-unsupported"),
        ("other, anycable-token.x", None),
        (None, None),
    ],
)
@run_async
async def test_subprotocol_and_early_commands(offered, selected):
    async with serve() as server:
        client = await server.connect(protocol=offered, greeted=False)
        client.send("subscribe")
        client.send("subscribe")
        welcome, *rest = await client.drain()
        assert client.socket.headers.get("sec-websocket-protocol") == selected
        assert (welcome["type"], len(welcome["sid"])) == ("welcome", 22)
        assert summary(rest) == ["confirm_subscription"] * 2


@run_async
async def test_payloads_are_embedded_unchanged_or_as_strings():
    cases = {
        b'{"a": 1.0, "b": 12345678901234567890}': '{"a": 1.0, "b": 12345678901234567890}',
        b"null": '"null"',
        b"": '""',
        b"NaN": '"NaN"',
        b'1,"type":"x"': r'"1,\"type\":\"x\""',
        b"\xff": '{"$base64":"/w=="}',
        b"[" * 200 + b"]" * 200: '"' + "[" * 200 + "]" * 200 + '"',
    }
    async with serve() as server:
        client = await server.subscriber()
        for payload, expected in cases.items():
            await server.broker.publish("s", payload)
            assert f',"message":{expected},"stream_id":"s",' in await client.receive_text()


@pytest.mark.parametrize(
    ("prefix", "stream", "topic"),
    [
        ("", "chat/ü 100%$", "chat/ü 100%$"),
        ("", "$SYS/+/#\0", "%24SYS/%2B/%23%00"),
        ("", "%2B%25", "%252B%2525"),
        ("web", "a", "web/a"),
        ("web/", "a", "web/a"),
    ],
)
@run_async
async def test_stream_names_are_topic_names(prefix, stream, topic):
    async with serve(topic_prefix=prefix) as server:
        client = await server.subscriber(pubsub(stream))
        await server.broker.publish(topic, "x")
        assert (await client.receive())["stream_id"] == stream


@run_async
async def test_each_identifier_gets_a_message_until_it_unsubscribes():
    async with serve() as server:
        client = await server.subscriber()
        assert await client.subscribe(pubsub(n=2))
        await server.broadcast("s", "one")
        assert [frame["identifier"] for frame in await client.drain()] == [pubsub(), pubsub(n=2)]
        client.send("unsubscribe")
        assert await client.drain() == []
        await server.broadcast("s", "two")
        assert [frame["identifier"] for frame in await client.drain()] == [pubsub(n=2)]


@run_async
async def test_invalid_commands_are_counted_and_ignored():
    async with serve() as server:
        client = await server.subscriber()
        for command in ("unsubscribe", "history", "message", "whisper", "presence", "join", "leave"):
            client.send(command, "other")
        for command in ("dance", "history", "message", "whisper", "join", 7):
            client.send(command)
        client.send("subscribe", {"not": "a string"})
        assert await client.drain() == []
        assert (await anext(server.broker.subscribe("$SYS/broker/cable/errors/command"))).payload == b"14"
        surrogate = '{"channel":"$pubsub","stream_name":"\ud800"}'
        for identifier in (pubsub(""), pubsub(7), pubsub("a/" * 5000), "[" * 9000, "Unmapped", surrogate):
            assert not await client.subscribe(identifier)


@pytest.mark.parametrize(
    ("opcode", "payload", "tolerated", "code"),
    [
        (Opcode.BINARY, b"{}", 0, 1003),
        (Opcode.TEXT, b" " * 65537, 0, 1009),
        (Opcode.TEXT, b"\xff", 0, 1007),
        (Opcode.TEXT, b"[]", 9, 1008),
        (Opcode.TEXT, b'{"a":' + b"[" * 60000, 9, 1008),
    ],
    ids=["binary", "large", "not UTF-8", "array", "deep"],
)
@run_async
async def test_bad_frames_close_only_their_sender(opcode, payload, tolerated, code):
    async with serve() as server:
        other = await server.subscriber()
        client = await server.subscriber()
        for _ in range(tolerated):
            client.socket.send_frame(opcode, payload)
        assert await client.drain() == []
        client.socket.send_frame(opcode, payload)
        assert await client.close_code() == code
        await server.broadcast("s", "x")
        assert await other.take(1) == ["x"]


@run_async
async def test_pings_pong_timeout_and_stop():
    async with serve(pong_timeout=0.15, clock=Clock(1000)) as server:
        plain = await server.connect("pi=0.1&ptp=ms", protocol=None)
        silent = await server.connect("pi=0.1")
        for _ in range(4):
            assert json.loads(await plain.socket.receive()) == {"type": "ping", "message": 1_000_000}
        assert await silent.receive() == goodbye("no_pong", True)
        assert await silent.close_code() == 1000
        stopping = asyncio.create_task(server.broker.stop())
        assert await plain.receive() == goodbye("server_restart", True)
        assert await plain.close_code() == 1001
        await stopping


@run_async
async def test_slow_handshake_times_out():
    release = asyncio.Event()

    class Slow(HookBase):
        async def on_connect(self, client, packet):
            await release.wait()

    async with serve(Slow(), sections={"limits": Limits(authentication_timeout=0.05)}) as server:
        assert await (await server.connect(greeted=False)).close_code() == 1013
        release.set()


@pytest.mark.parametrize("history", [True, False])
@run_async
async def test_whisper_reaches_the_others_and_mqtt_but_not_the_history(history):
    async with serve(history=history) as server:
        sender, other = await server.subscriber(), await server.subscriber()
        mqtt = await server.mqtt("s")
        sender.send("whisper", data={"typing": 1.0})
        assert await sender.drain() == []
        assert await other.drain() == [{"identifier": pubsub(), "message": {"typing": 1.0}}]
        packet = await mqtt.expect(Publish)
        assert (packet.payload, packet.qos) == (b'{"typing": 1.0}', 0)
        other.send("history", history={"since": 1})
        assert await other.take(1) == ["confirm_history" if history else "reject_history"]


async def events(client):
    return [frame["message"] for frame in await client.drain()]


@run_async
async def test_presence_with_two_connections_of_one_member():
    async with serve() as server:
        first, second = await server.connect(), await server.subscriber()
        assert await first.subscribe(presence={"id": "7", "info": "old"})
        assert await events(first) == await events(second) == [{"type": "join", "id": "7", "info": "old"}]
        second.send("join", presence={"id": 7, "info": "new"})
        second.send("join", presence={"id": "another"})
        second.send("presence")
        second.send("presence", data={"return_records": False})
        info = {"type": "info", "total": 1, "records": [{"id": "7", "info": "new"}]}
        assert await events(second) == [info, {"type": "info", "total": 1}]
        assert await (await server.request("GET", "/api/presence/%73/users")).json() == info
        first.send("leave")
        assert await events(first) == []
        second.send("unsubscribe")
        assert await events(second) == []
        first.send("presence")
        assert await events(first) == [{"type": "leave", "id": "7"}, {"type": "info", "total": 0}]


@run_async
async def test_presence_outlives_a_connection_and_follows_a_restore():
    clock = Clock()
    async with serve(clock=clock) as server:
        client = await server.connect()
        assert await client.subscribe(presence={"id": "ada"})
        watcher = await server.subscriber()

        async def events_after(seconds):
            clock.now += seconds
            await server.broker.sweep()
            return await events(watcher)

        await client.close()
        assert await events_after(14) == []
        restored = await server.connect(f"sid={client.sid}")
        assert await events_after(20) == []
        await restored.close()
        assert await events_after(15) == [{"type": "leave", "id": "ada"}]


@run_async
async def test_connection_and_subscription_limits():
    sections = {"capacity": Capacity(maximum_connections=1), "limits": Limits(maximum_subscriptions=1)}
    async with serve(sections=sections) as server:
        client = await server.subscriber()
        assert not await client.subscribe(pubsub("t"))
        client.send("unsubscribe")
        assert await client.subscribe(pubsub("t"))
        assert await (await server.connect(greeted=False)).close_code() == 1013


@run_async
async def test_slow_client_is_dropped_without_affecting_others():
    ended = []

    class Endings(HookBase):
        async def on_disconnect(self, client, reason, text):
            ended.append((client.client_id, text))

    async with serve(Endings()) as server:
        slow, fast = await server.subscriber(), await server.subscriber()
        for offset in range(1, 61):
            await server.broadcast("s", "x" * 400_000)
            assert (await fast.receive())["offset"] == offset
        assert ended == [(slow.client_id, "too_slow")]


@run_async
async def test_ended_connections_return_their_memory():
    clock = Clock()
    async with serve(clock=clock) as server:
        await server.broadcast("s", "x")
        budget = server.broker._core.budget
        await server.subscriber()  # keeps the log
        clock.now += 400
        await server.broker.sweep()
        before = budget.used
        client = await server.connect()
        assert await client.subscribe(presence={"id": "ada"})
        other = await server.connect(f"sid={client.sid}")
        assert not await other.subscribe("Unmapped")
        await client.close()
        await other.close()
        assert budget.used > before
        clock.now += 300
        await server.broker.sweep()
        await until(lambda: budget.used == before)
