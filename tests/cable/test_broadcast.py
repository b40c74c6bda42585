"""The HTTP endpoints, and the bus that cable shares with MQTT."""

import asyncio
import hmac
import json

import pytest

from broker import AcknowledgeOnly, HookBase, Limits
from broker.packet.packets import Puback, Publish
from tests.cable.support import PROXIED, pubsub, serve, summary
from tests.support.durable import slow_disk
from tests.support.peer import run_async
from tests.support.waiting import until

GOOD = {"stream": "s", "data": "x"}


@pytest.mark.parametrize("durable", [False, True])
@run_async
async def test_cable_and_mqtt_see_the_same_offsets(durable, tmp_path):
    async with serve(store=tmp_path / "db" if durable else None) as server:
        client = await server.subscriber()
        publisher, live, replay = await server.mqtt(), await server.mqtt("s"), await server.mqtt("$stream/s")
        assert await server.post(GOOD) == 201
        await asyncio.to_thread(asyncio.run, server.broadcast("s", "x"))
        for qos in range(3):
            await publisher.publish("s", b"x", qos)
        for offset in range(1, 6):
            frame = await client.receive()
            assert (frame["message"], frame["offset"]) == ("x", offset)
            for peer in (live, replay) if offset < 3 else (replay,):
                pairs = dict((await peer.expect(Publish)).properties["user_property"])
                assert (pairs["epoch"], pairs["offset"]) == (frame["epoch"], str(offset))


@run_async
async def test_meta(tmp_path):
    async with serve(store=tmp_path / "db") as server:
        excluded, other = await server.subscriber(), await server.subscriber()
        mqtt = await server.mqtt("s")
        metas = [
            {"exclude_socket": excluded.sid, "unknown": 1},
            {"transient": True},
            {"broadcast_type": "news"},
        ]
        assert await server.post([{**GOOD, "meta": meta} for meta in metas]) == 201
        frames = await other.drain()
        assert len(frames) == 3
        assert [frame.get("type") for frame in frames if "offset" in frame] == [None, "news"]
        assert frames[0]["offset"] == 1
        assert {"identifier": pubsub(), "message": "x"} in frames
        assert await excluded.drain() == frames[1:]
        excluded.send("history", history={"since": 1})
        assert summary(await excluded.drain()) == ["news", "confirm_history"]
        assert excluded.sid not in repr([await mqtt.expect(Publish) for _ in metas])


@run_async
async def test_refused_requests_store_nothing():
    async def chunks():
        yield b'{"stream":"s",'
        yield b'"data":"chunked"}'

    sections = {"limits": Limits(maximum_packet_size=20_000)}
    async with serve(sections=sections) as server:
        client = await server.subscriber()
        for body in [
            b"",
            b"\xff",
            b"7",
            b"[" * 10_000,
            {"data": "x"},
            {**GOOD, "stream": ""},
            {**GOOD, "data": None},
            {**GOOD, "data": "\ud800"},
            {**GOOD, "meta": 1},
            {**GOOD, "meta": {"broadcast_type": "disconnect"}},
            [GOOD, {}],
            [GOOD, {**GOOD, "stream": "a/" * 5000}],
            {"command": "x"},
            {"command": "disconnect"},
        ]:
            assert await server.post(body) == 422, body
        assert await server.post(b" " * 20_001) == 413
        for method in ("GET", "OPTIONS"):
            assert (await server.request(method, "/_broadcast")).status == 422
        for headers in (PROXIED, {"Origin": "http://localhost"}, {"Host": "example.org"}):
            assert await server.post(GOOD, headers) == await server.post(GOOD, headers, "/api/publish") == 401
            assert (await server.request("GET", "/api/presence/s/users", headers=headers)).status == 401
        assert await server.post(chunks()) == 201
        assert summary(await client.drain()) == ["chunked"]


@run_async
async def test_derived_keys_and_cors():
    async with serve(secret="s3cret", broadcast_cors=True) as server:
        paths = {"broadcast": "/_broadcast", "api": "/api/publish"}
        for purpose, own_path in paths.items():
            key = hmac.digest(b"s3cret", f"{purpose}-cable".encode(), "sha256").hex()
            assert await server.post(GOOD, None, own_path) == 401
            for path in paths.values():
                status = await server.post(GOOD, {"Authorization": f"Bearer {key}", **PROXIED}, path)
                assert status == (201 if path == own_path else 401)
        response = await server.request("OPTIONS", "/_broadcast", headers={"Origin": "https://example.org"})
        assert (response.status, response.headers["Access-Control-Allow-Origin"]) == (
            200,
            "https://example.org",
        )


@run_async
async def test_no_offset_is_shown_before_its_commit(tmp_path):
    async with serve(store=tmp_path / "db") as server:
        client, mqtt = await server.subscriber(), await server.mqtt("s")
        async with slow_disk(server.broker):
            sending = asyncio.create_task(server.broadcast("s", "kept"))
            assert await client.drain() == []
            await mqtt.expect_nothing()
            assert not sending.done()
        await sending
        assert [(frame["message"], frame["offset"]) for frame in await client.drain()] == [("kept", 1)]
        assert (await mqtt.expect(Publish)).payload == b"kept"


@pytest.mark.parametrize(("bound", "value"), [("CEILING_MARGIN_BYTES", 20_000), ("MAX_WAITERS", 5)])
@run_async
async def test_broadcasts_that_do_not_wait_are_refused(monkeypatch, bound, value):
    monkeypatch.setattr(f"broker.session.flow_control.{bound}", value)
    async with serve(sections={"limits": Limits(maximum_queued_bytes=20_000)}) as server:
        await server.mqtt("#")
        flow = server.broker._core.flow
        requests = []
        while not server.broker.stats.dropped:
            assert len(requests) < 20
            before = flow.slowdown_count
            requests.append(asyncio.create_task(server.post({"stream": "s", "data": "x" * 5000})))
            await until(lambda before=before: requests[-1].done() or flow.slowdown_count > before)
        assert await requests.pop() == 503
        assert await server.post({"stream": "door", "data": "open"}) == 201
        for request in requests:
            request.cancel()


@run_async
async def test_broadcasts_wait_for_a_slow_mqtt_subscriber():
    async with serve(sections={"limits": Limits(maximum_queued_bytes=20_000)}) as server:
        mqtt = await server.mqtt("#")

        async def send():
            for number in range(100):
                assert await server.post({"stream": "s", "data": f"{number:5000}"}) == 201

        sending = asyncio.create_task(send())
        await until(server.broker._core.flow.waiting)
        assert await server.post({"stream": "door", "data": "-1"}) == 201, "a light broadcast does not wait"
        assert not sending.done()
        received = []
        for _ in range(101):
            packet = await mqtt.expect(Publish)
            received.append(int(packet.payload))
            mqtt.send(Puback(packet.packet_id))
        received.remove(-1)
        assert received == list(range(100))
        await sending


@pytest.mark.parametrize("data", [{"title": "é", "tags": [None]}, [1], {}, 1.5, False])
@run_async
async def test_data_may_be_any_json_value(data):
    async with serve() as server:
        client = await server.subscriber()
        assert await server.post({"stream": "s", "data": data}) == 201
        assert (await client.receive())["message"] == data


class Editor(HookBase):
    def on_publish(self, client, message):
        if message.payload == b"forbidden":
            return False
        if int(message.payload) % 2:
            raise AcknowledgeOnly
        return True

    def on_publish_received(self, client, message):
        return message.with_(payload=b"-" + message.payload)


@pytest.mark.parametrize("durable", [False, True])
@run_async
async def test_long_array_is_taken_in_order_or_not_at_all(durable, tmp_path):
    members = [{"stream": "s", "data": number} for number in range(1, 2501)]
    async with serve(Editor(), store=tmp_path / "db" if durable else None) as server:
        reader = await server.mqtt()
        await reader.subscribe("s", qos=0)
        assert await server.post([*members, {"stream": "s"}]) == 422
        assert await server.post(json.dumps(members)[:-1]) == 422
        assert await server.post([*members, {"stream": "s", "data": "forbidden"}]) == 403
        assert await server.post(members) == 201
        for number in range(2, 2501, 2):
            assert (await reader.expect(Publish)).payload == b"-%d" % number
        await reader.expect_nothing()


@run_async
async def test_long_data_arrives_whole():
    data = [{"n": number, "text": 'é"],'} for number in range(10_000)]
    async with serve() as server:
        client = await server.subscriber()
        assert await server.post({"stream": "s", "data": "x", "meta": {"other": data}}) == 422
        for body in ({"data": data, "stream": "s"}, [{"stream": "s", "other": data, "data": data}]):
            assert await server.post(body) == 201
            assert await client.take(1) == [data]
