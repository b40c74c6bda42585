"""The fast lane where hooks look at each message: what it takes, and what they may do meanwhile."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable
from typing import Any

import pytest

from broker import Broker, ClientInfo, HookBase, Message, MqttError, NotAuthorized
from broker.embedding.local import LocalSubscription
from broker.mqtt.fastlane import hook_precheck
from broker.packet.codec import encode
from broker.packet.packets import Puback, Publish
from tests.mqtt.fastlane.by_hand import V5, by_hand, joined, packets, publishes, take, topics
from tests.support.made import boom, hook
from tests.support.peer import Peer, memory_broker, run_async
from tests.support.wire import turns


class Looks(HookBase):
    """Writes down what it is shown; *then* it does something, by topic, and gives what comes of it."""

    def __init__(self) -> None:
        self.shown: list[str] = []
        self.then: dict[str, Callable[[Message], Any]] = {}

    def on_publish_received(self, client: ClientInfo, message: Message) -> Any:  # type: ignore[override]
        self.shown.append(message.topic_name)
        then = self.then.get(message.topic_name)
        return message if then is None else then(message)


class Waits(Looks):
    """The same by a coroutine."""

    async def on_publish_received(self, client: ClientInfo, message: Message) -> Message:
        found: Message = super().on_publish_received(client, message)
        return found


def judged(broker: Broker) -> hook_precheck.HookPrecheck:
    found = broker._mqtt_server._context.fast_lane.__self__.precheck  # type: ignore[attr-defined]
    assert isinstance(found, hook_precheck.HookPrecheck)
    return found


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_lane_routes_messages_that_hooks_allow(qos: int) -> None:
    looks = Looks()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#", qos=1)
        sender = await joined(broker, "p")
        for number in range(2):
            assert take(broker, "p", publishes(*"tuttv", qos=qos)) == b"" and looks.shown == [*"tuttv"]
            await turns()
            assert topics(wire) == [*"tuttv"]
            assert len([each for each in packets(sender) if isinstance(each, Puback)]) == 5 * qos
            assert broker.clients["p"].info.publish_received == 5 * (number + 1)
            looks.shown.clear()
        assert broker.stats.publish_received == broker.stats.publish_sent == 10


LEFT: dict[str, bytes] = {
    "QoS 2": publishes("t", qos=2),
    "RETAIN": b"\x31\x05\0\1t\0r",
    "DUP": encode(Publish("t", b"x", 1, False, True, 1), V5),
    "identifier 0": b"\x32\x07\0\1t\0\0\0x",
    "properties": encode(Publish("t", b"x", properties={"content_type": "x"}), V5),
    "a topic that is none": b"\x30\x05\0\1+\0x",
    "no topic": b"\x30\x04\0\0\0x",
    "the server's topic": publishes("$t"),
    "a length that is too long": b"\x30\x85\0\0\1t\0x",
    "a topic that is longer than the packet": b"\x30\x05\0\7t\0x",
    "PINGRESP": b"\xd0\0",
}


@pytest.mark.parametrize("what", LEFT)
@run_async
async def test_packets_left_by_the_lane_are_not_prechecked(what: str) -> None:
    looks = Looks()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#", qos=1)
        await joined(broker, "p")
        data = LEFT[what] + publishes("t")
        assert take(broker, "p", publishes("t", "u") + data) == data and looks.shown == ["t", "u"]
        await turns()
        assert topics(wire) == ["t", "u"]


@run_async
async def test_packets_between_publishes_are_handled_in_order() -> None:
    looks = Looks()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "p", "#", qos=1)
        data = publishes("t", qos=1) + b"\x40\2\0\1" + publishes("u", "v", qos=1) + b"\x40\2\0\2"
        data += publishes("w")
        assert take(broker, "p", data + data[:5]) == data[:5] and looks.shown == ["t", "u", "v", "w"]
        await turns()
        kinds = [type(each).__name__ for each in packets(wire)]
        assert kinds.count("Puback") == 3 and kinds.count("Publish") == 4
        assert broker.clients["p"].session.inflight.used_slots == 1


@run_async
async def test_coroutine_hook_runs_in_a_task() -> None:
    """It may use what needs one."""
    looks = Waits()
    tasks = []
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#")
        sender = await joined(broker, "p")
        looks.then["t"] = lambda message: tasks.append(asyncio.current_task()) or message
        data = publishes("t", "u", "t")
        broker._mqtt_server._context.dispatch = boom  # type: ignore[assignment]
        sender.incoming.put_nowait(data)
        await turns(20)
        assert looks.shown == topics(wire) == ["t", "u", "t"] and None not in tasks and len(tasks) == 2


@run_async
async def test_plain_hooks_run_without_a_task() -> None:
    """What one begins that has to wait begins in a task, all the same."""
    looks = Looks()

    async def later(message: Message) -> Message:
        async with asyncio.timeout(1):
            await asyncio.sleep(0)
        return message.with_(topic_name="later")

    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#")
        await joined(broker, "p")
        looks.then["u"] = later
        data, left = publishes("t", "u", "v"), asyncio.get_running_loop().create_future()
        client = broker.clients["p"]
        asyncio.get_running_loop().call_soon(lambda: left.set_result(client.take(data)))
        assert await left == b"" and looks.shown == ["t", "u"], "and v when u is done"
        await turns(20)
        assert topics(wire) == ["t", "later", "v"] and looks.shown == ["t", "u", "v"]
        assert not broker._core.hooks.caller.outside_task


@run_async
async def test_slow_hooks_yield_to_other_clients() -> None:
    looks = Looks()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#")
        sender = await joined(broker, "p")
        now = [0.0]

        def spend(message: Message) -> Message:
            now[0] += hook_precheck.HOOK_SECONDS_PER_READ / 2
            return message

        looks.then["t"] = spend
        judged(broker).clock = lambda: now[0]
        data = publishes(*"ttttt")
        assert take(broker, "p", data) == data[3 * len(data) // 5 :] and looks.shown == [*"ttt"]
        sender.incoming.put_nowait(data)
        await turns(20)
        assert topics(wire) == [*"tttttttt"] and looks.shown == [*"tttttttt"]


def in_place(message: Message) -> Message:
    message.payload = b"new"
    return message


def marked(message: Message) -> Message:
    message.mark = 1
    return message


def refuse(message: Message) -> Message:
    raise NotAuthorized("no")


ENDS: dict[str, tuple[Callable[[Message], Any], list[str]]] = {
    "another message": (lambda message: message.with_(topic_name="w"), ["t", "w", "v"]),
    "in place": (in_place, ["t", "u", "v"]),
    "a mark": (marked, ["t", "u", "v"]),
    "refused": (refuse, ["t", "v"]),
    "failed": (boom, ["t", "v"]),
    "rubbish": (lambda message: None, ["t", "v"]),
}


@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("what", ENDS)
@run_async
async def test_precheck_result_is_reused_outside_the_lane(what: str, qos: int) -> None:
    """It is left, and nobody is asked again."""
    then, expected = ENDS[what]
    looks = Looks()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#", qos=1)
        sender = await joined(broker, "p")
        looks.then["u"] = then
        data = publishes("t", "u", "v", qos=qos)
        assert take(broker, "p", data) == data[len(publishes("t", qos=qos)) :] and looks.shown == ["t", "u"]
        broker.clients["p"].discard_prechecked()
        looks.shown.clear()
        await turns()
        wire.sent(), sender.sent()
        sender.incoming.put_nowait(data)
        await turns(20)
        assert looks.shown == ["t", "u", "v"]
        found = [packet for packet in packets(wire) if isinstance(packet, Publish)]
        assert [packet.topic_name for packet in found] == expected
        assert what != "in place" or found[1].payload == b"new"
        answers = [packet.reason_code for packet in packets(sender) if isinstance(packet, Puback)]
        assert answers == ([0, 0 if len(expected) == 3 else answers[1], 0] if qos else [])
        assert not broker.clients["p"].optional.prechecked


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
@run_async
async def test_pending_hook_never_starts_after_its_client_is_aborted() -> None:
    looks, begun = Looks(), list[str]()

    async def later(message: Message) -> Message:
        begun.append(message.topic_name)
        return message

    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        await joined(broker, "s", "#")
        await joined(broker, "p")
        looks.then["u"] = later
        data, client = publishes("t", "u"), broker.clients["p"]
        broker._core.hooks.caller.outside_task = True  # as in a transport's callback
        assert take(broker, "p", data) == publishes("u")
        broker._core.hooks.caller.outside_task = False
        assert client.optional.prechecked
        client.abort(MqttError("gone"))
        client.on_readable()
        await turns(20)
        gc.collect()
        assert not client.optional.prechecked and not begun


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_fallback_from_the_lane_does_not_run_hooks_twice(qos: int) -> None:
    """Who subscribes has no room, say: the readable lane has the messages, in their order."""
    looks = Looks()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        local = broker.subscribe("#")  # this lane knows sessions only
        peer = Peer(broker)
        await peer.connect("p")
        peer.send_raw(publishes(*"tuv", qos=qos))
        await turns(20)
        assert looks.shown == [*"tuv"]
        found = aiter(local)
        assert [(await anext(found)).topic_name for _ in range(3)] == [*"tuv"]
        data = publishes(*"tuv", qos=qos)
        assert take(broker, "p", data) == data and len(looks.shown) == 3, "the cached route skips the hooks"


@pytest.mark.parametrize("last_word", ["on_accepted", "on_taken"])
@run_async
async def test_acceptance_hooks_disable_the_precheck(last_word: str) -> None:
    hooks = [Looks(), hook(**{last_word: lambda *args: None, "on_taken_run": lambda *args: None})]
    async with memory_broker(by_hand(), hooks=hooks) as broker:
        await joined(broker, "s", "#")
        await joined(broker, "p")
        assert not judged(broker).enabled
        assert take(broker, "p", publishes("t")) == publishes("t") and hooks[0].shown == []  # type: ignore[attr-defined]


# ---- a hook that does something else than to look


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_message_published_by_a_hook_follows_earlier_messages(qos: int) -> None:
    class Publishes(Looks):
        async def on_publish_received(self, client: ClientInfo, message: Message) -> Message:
            if message.topic_name == "u":
                await broker.publish("by a hook")
            self.shown.append(message.topic_name)
            return message

    async with memory_broker(by_hand(), hooks=[Publishes()]) as broker:
        wire = await joined(broker, "s", "#", qos=1)
        sender = await joined(broker, "p")
        sender.incoming.put_nowait(publishes(*"tuvut", qos=qos))
        await turns(20)
        assert topics(wire) == ["t", "by a hook", "u", "v", "by a hook", "u", "t"]


@run_async
async def test_hook_sees_counters_that_include_earlier_messages() -> None:
    looks, seen = Looks(), list[tuple[int, int]]()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        await joined(broker, "s", "#")
        await joined(broker, "p")
        looks.then["u"] = lambda message: (
            seen.append((broker.stats.publish_sent, len(broker.clients))) or message
        )
        assert take(broker, "p", publishes(*"ttuttuu")) == b""
        assert seen == [(2, 2), (5, 2), (6, 2)]


@run_async
async def test_subscription_made_in_a_hook_gets_the_current_and_later_messages() -> None:
    looks, made = Looks(), list[LocalSubscription]()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#")
        peer = Peer(broker)
        await peer.connect("p")
        peer.send_raw(publishes("t", "u"))  # who hears them is known
        await turns(20)
        assert topics(wire) == ["t", "u"]
        looks.then["u"] = lambda message: made.append(broker.subscribe("#", retained=False)) or message
        peer.send_raw(publishes(*"tutt"))
        await turns(20)
        found = aiter(made[0])
        assert [(await anext(found)).topic_name for _ in range(3)] == ["u", "t", "t"]
        assert topics(wire) == [*"tutt"]
        looks.then = {"v": lambda message: made[0].close() or message}  # type: ignore[func-returns-value]
        peer.send_raw(publishes(*"tvt"))
        await turns(20)
        assert topics(wire) == [*"tvt"]


@pytest.mark.parametrize("whom", ["p", "s"])
@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_disconnect_from_a_hook_keeps_messages_already_allowed(whom: str, qos: int) -> None:
    """What was let pass before is delivered, and the message itself; then nothing of who is gone."""

    class Ends(Looks):
        async def on_publish_received(self, client: ClientInfo, message: Message) -> Message:
            self.shown.append(message.topic_name)
            if message.topic_name == "u":
                await broker.disconnect(whom)
            return message

    ends = Ends()
    async with memory_broker(by_hand(), hooks=[ends]) as broker:
        wire = await joined(broker, "s", "#", qos=1)
        stays = await joined(broker, "r", "#", qos=1)
        sender = await joined(broker, "p")
        sender.incoming.put_nowait(publishes(*"tutt", qos=qos))
        await turns(30)
        expected = ["t", "u"] if whom == "p" else [*"tutt"]
        assert topics(stays) == ends.shown == expected
        assert topics(wire) == (["t", "u"] if whom == "p" else ["t"])
        assert whom not in broker.clients


@run_async
async def test_client_read_during_a_hook_does_not_overtake_earlier_messages() -> None:
    """It is read by the readable lane, behind what was let pass before."""
    looks = Looks()
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        wire = await joined(broker, "s", "#")
        await joined(broker, "p")
        other = await joined(broker, "q")
        looks.then["u"] = lambda message: other.incoming.put_nowait(publishes("q")) or message  # type: ignore[func-returns-value]
        assert take(broker, "p", publishes(*"tut")) == b""
        await turns()
        assert topics(wire) == ["t", "q", "u", "t"]


@run_async
async def test_a_mark_stays_with_the_message() -> None:
    looks = Looks()
    looks.then["t"] = marked
    async with memory_broker(by_hand(), hooks=[looks]) as broker:
        local = broker.subscribe("#")
        peer = Peer(broker)
        await peer.connect("p")
        peer.send_raw(publishes(*"ut"))
        found = aiter(local)
        assert [(await anext(found)).mark for _ in range(2)] == [None, 1]


@pytest.mark.parametrize("qos", [0, 1])
@run_async
async def test_on_taken_run_gets_prechecked_messages_as_one_run(qos: int) -> None:
    looks, told = Looks(), list[int]()
    log = hook(
        on_taken=lambda *args: told.append(1), on_taken_run=lambda client, data, count: told.append(count)
    )
    log.holds = False
    async with memory_broker(by_hand(), hooks=[looks, log]) as broker:
        await joined(broker, "s", "#", qos=1)
        await joined(broker, "p")
        assert take(broker, "p", publishes(*"tut", qos=qos)) == b"" and told == [3]
        assert broker.clients["p"].info.publish_received == 3
