"""Requests, replies and failures, as raw JSON."""

import json
import uuid

import pytest

from broker import HookBase
from broker.outgoing.websocket import ConnectionClosed
from tests.channels.support import serving
from tests.support.peer import run_async


@run_async
async def test_conversation():
    async with serving() as scene:
        b = await scene.connect("")
        a = await scene.connect()
        registered = await a.ask("register", id=1, role="", unknown=[1])
        a_id = str(uuid.UUID(registered["connectionId"]))
        assert registered == {"type": "registered", "replyTo": 1, "connectionId": a_id}
        assert await a.ask("list_by_role", id=None, role="") == {
            "type": "connections",
            "replyTo": None,
            "ids": [b.id, a_id],
        }
        opened = await a.ask("open", id={"k": [1]}, targetId=b.id)
        channel = {"channelId": opened["channelId"]}
        assert opened == {"type": "channel_opened", "replyTo": {"k": [1]}, "targetId": b.id, **channel}
        assert await b.next() == {"type": "incoming_channel", "from": a_id, **channel}
        assert await b.ask("message", **channel) == {"type": "channel_message_sent", **channel}
        assert await a.next() == {"type": "channel_message", **channel}
        assert await b.ask("close", id="x", **channel) == {
            "type": "channel_closed",
            "replyTo": "x",
            **channel,
        }
        assert await a.next() == {"type": "channel_closed_notification", **channel}
        assert (await a.ask("message", **channel))["error"] == "Channel not found"


@run_async
async def test_payloads_keep_their_text():
    payloads = ["1.0", "1E999", "-0", "9" * 10_000, '{"b": 1, "a": 2, "b": 3}', r'"\ud800"', '"é😀"', "null"]
    payloads += ["[" * 127 + "]" * 127, f'"{"[" * 1_000_000}"']
    async with serving() as scene:
        a, b, channel = await scene.pair()
        for payload in payloads:
            a.send(f' {{ "payload" : {payload} ,\n"type":"message","channelId":"{channel}"}}\r\n')
            assert (await b.receive()).endswith(f',"payload":{payload}}}')


@pytest.mark.parametrize(
    "layout",
    [
        '{"type":"message","id":1,"channelId":"HERE","payload":VALUE}',
        '{"channelId":"HERE","payload":VALUE,"type":"message","id":0}',
        '{"type":"message","id":1,"channelId":"HERE","payload":VALUE,"type":"message","id":2}',
        '{"channelId":"HERE","payload":VALUE}',
    ],
)
@run_async
async def test_compact_messages_are_handled_like_others(layout):
    async def outcome(text):
        client = await scene.connect("a")
        channel = (await client.ask("open", targetId=client.id))["channelId"]
        await client.next()
        client.send(text.replace("HERE", channel))
        try:
            return str([await client.next(), await client.next()]).replace(channel, "")
        except ConnectionClosed as closed:
            return closed.code

    payloads = ['{"a":[1]}', " 1", "", "01", "NaN", "1}", '1,"replyTo":5', '1,"type":"close"', "[" * 150]
    payloads += ["[" * depth + "]" * depth for depth in (127, 128, 5000)]
    async with serving() as scene:
        for payload in payloads:
            text = layout.replace("VALUE", payload)
            assert await outcome(text) == await outcome(" " + text)


@run_async
async def test_pipelined_messages_keep_their_order():
    async with serving() as scene:
        a, b, channel = await scene.pair()
        for number in range(2000):
            a.send(json.dumps({"type": "message", "id": number, "channelId": channel, "payload": number}))
        a.send_close()
        for number in range(2000):
            assert (await a.next())["replyTo"] == (await b.next())["payload"] == number
        assert await a.closed() == (1000, "")


@run_async
async def test_channel_to_oneself():
    async with serving() as scene:
        a = await scene.connect("a")
        seen = [await a.ask("open", targetId=a.id), await a.next()]
        for name in ("message", "close"):
            seen += [await a.ask(name, channelId=seen[0]["channelId"]), await a.next()]
        expected = "incoming_channel channel_opened channel_message channel_message_sent"
        assert [each["type"] for each in seen] == [
            *expected.split(),
            "channel_closed_notification",
            "channel_closed",
        ]
        await a.expect_nothing()


class Acl(HookBase):
    def may_publish(self, client, topic_name):
        return topic_name not in (
            "$channels/register/x%2F%23",
            "$channels/list_by_role/x",
            "$channels/open/c",
        )


@pytest.mark.parametrize(
    ("setting", "query", "typed"),
    [
        ("typed", "", True),
        ("typed", "?failures=error", False),
        ("error", "", False),
        ("error", "?failures=typed", True),
    ],
)
@run_async
async def test_failures(setting, query, typed):
    async with serving(f"channels.failures={setting}", "channels.maximum_channels=1", hooks=[Acl()]) as scene:
        a, b, channel = await scene.pair(query=query)
        third = await scene.connect("c", query)
        new = await scene.connect(None, query)
        cases = [
            (new, "register", {}, "Role must be a string"),
            (a, "register", {"role": 1}, "Role must be a string"),
            (a, "register", {"role": "x" * 257}, "Role is too long"),
            (a, "register", {"role": "x/#"}, "Already registered"),
            (new, "register", {"role": "x/#"}, "Not authorized"),
            (new, "list_by_role", {"role": "x"}, "Not authorized"),
            (new, "list_by_role", {"role": ["x"]}, "Role must be a string"),
            (new, "open", {}, "Target connection not found"),
            (a, "open", {"targetId": {}}, "Target connection not found"),
            (new, "open", {"targetId": b.id}, "Connection not registered"),
            (third, "open", {"targetId": b.id}, "Too many channels"),
            (a, "open", {"targetId": third.id}, "Too many channels"),
            (third, "open", {"targetId": third.id}, "Not authorized"),
        ]
        for name in ("message", "close"):
            cases += [
                (new, name, {"channelId": '"\ud800'}, "Channel not found"),
                (new, name, {"channelId": channel}, "Connection not registered"),
                (third, name, {"channelId": channel}, "Not authorized for this channel"),
            ]
        for client, name, fields, error in cases:
            expected = {"type": "error", "replyTo": 7, "error": error}
            if typed and name in ("register", "list_by_role"):
                expected["type"] = f"{name}_failed"
            elif typed:
                expected |= {"type": f"channel_{name}_failed", **fields}
            assert await client.ask(name, id=7, **fields) == expected
        assert (await new.ask("list_by_role", role="x" * 70_000))["ids"] == []
        assert (await new.ask("register", role="\ud800" * 256))["type"] == "registered"
        await b.expect_nothing()


@run_async
async def test_invalid_requests_close_only_their_sender():
    invalid = ["", "{", "[]", "null", "{}", '{"type":1}', '{"type":"open"}x', '{"type":"open","id":NaN}']
    invalid.append('{"type":"open","x":' + "[" * 500_000 + "]" * 500_000 + "}")
    cases = dict.fromkeys(invalid, "Invalid message format")
    for name, shown in [("toString", "toString"), ("\ud800", "?"), ("é" * 999, "é" * 50)]:
        cases[json.dumps({"type": name})] = f"Unknown request type: {shown}"
    async with serving() as scene:
        bystander = await scene.connect("b")
        for text, reason in cases.items():
            client = await scene.connect()
            client.send(text)
            client.send('{"type":"register","role":"nobody"}')
            assert await client.closed() == (1003, reason)
        await bystander.expect_nothing()
