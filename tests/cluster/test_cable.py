"""Cable and channels on several nodes, with raw frames and with @anycable/core."""

import asyncio
import json
import random
import time

import pytest

from broker import Broker, ConfigError, StoreError, StoreUnavailable
from broker.channels import ChannelClient
from tests.cable.npm_clients import subscriber
from tests.cable.redis_server import KEY, redis  # noqa: F401
from tests.cable.support import Proxy, after, goodbye, pubsub
from tests.cable.test_identity import INBOX, Site, rails
from tests.cable.test_redis_losses import ask
from tests.cluster import commands
from tests.cluster.cable_nodes import LISTEN, serving
from tests.cluster.harness import KEPT
from tests.support.made import hook
from tests.support.peer import run_async
from tests.support.releases import unpack_release
from tests.support.waiting import until

LEASE = 4


@pytest.fixture(autouse=True)
def cable_enabled(cluster, caplog):
    cluster.settings |= {"cable.enabled": True, "http.listen": "127.0.0.1:0", "capacity.sweep_interval": 0.1}
    yield
    assert not [record for record in caplog.get_records("call") if record.exc_info]


def pair(cluster, settings=None):
    return serving(cluster.node(settings, listen=LISTEN), cluster.node(settings, listen=LISTEN))


async def event(client):
    message = (await client.receive())["message"]
    return message["type"], message["id"]


async def join(client, presence_id, info=None):
    client.send("join", presence={"id": presence_id, "info": info})
    await client.drain()


def stored(node, kind):
    """Return the number of records of a kind in NATS."""

    async def count():
        cluster = node.broker._core.cluster
        return len({each.name async for each in cluster.records.scan(kind)}) + len(cluster.shared.copy(kind))

    return node.run(count())


@run_async
async def test_each_kind_of_broadcast_is_numbered_once_and_reaches_every_node(cluster, redis):  # noqa: F811
    async with pair(cluster, {"cable.redis_url": redis.url}) as (a, b):
        clients = [await a.subscriber(), await b.subscriber()]
        devices = [a.node.connect("a"), b.node.connect("b")]
        for device in devices:
            device.subscribe("s", qos=0)
        await a.send(1)
        await b.node.broker.cable.broadcast("s", 2)
        await a.node.broker.publish("s", "3", qos=1)
        b.node.connect("publisher").publish("s", b"4", 1)
        for number in (5, 6):
            redis.broadcast(number)
            await until(redis.is_empty, interval=0.02)
        await b.send(7)
        first, second = [[await client.receive() for _ in range(7)] for client in clients]
        assert first == second
        assert [(each["message"], each["offset"]) for each in first] == [(n, n) for n in range(1, 8)]
        for device in devices:
            for number in range(1, 8):
                device.expect("PUBLISH", payload=b"%d" % number)


@run_async
async def test_one_node_takes_the_redis_channel_and_another_follows_it(cluster, redis):  # noqa: F811
    async with pair(cluster, {"cable.redis_url": redis.url}) as (a, b):
        clients = [await a.subscriber(), await b.subscriber()]
        await until(lambda: redis.subscribers() == 2, interval=0.02)
        for number in range(1, 6):
            redis.publish(number)
        for client in clients:
            assert await client.take(4) == [1, 2, 3, 4]
            last = await client.receive()
        lease = f"{KEY}:bx:subscriber"
        redis.call("SET", lease, "a dead node")
        redis.publish("lost")
        refused = redis.count_calls("eval")
        await until(lambda: redis.count_calls("eval") > refused + 4, interval=0.05)
        redis.call("DEL", lease)
        for client in clients:
            assert await client.take(1) == ["reject_history"]
        redis.publish(6)
        for client in clients:
            assert await client.take(1) == [6]
        await a.send(7)
        for client in clients:
            newest = await client.receive()
            assert newest["message"] == 7
        async with serving(cluster.node(listen=LISTEN)) as (without_redis,):
            for server in (a, b, without_redis):
                assert await ask(server, after(last)) == ["reject_history"]
                assert await ask(server, after(newest)) == ["confirm_history"]


@run_async
async def test_change_of_the_reading_node_is_no_gap_with_redisx(cluster, redis):  # noqa: F811
    settings = {"cable.redis_url": redis.url}
    first = cluster.node(settings, listen=LISTEN)
    async with serving(cluster.node(listen=LISTEN)) as (server,):
        client = await server.subscriber()
        redis.broadcast(1)
        last = await client.receive()
        first.stop()
        redis.broadcast(2)
        cluster.node(settings, listen=LISTEN)
        assert await client.take(1) == [2]
        assert await ask(server, after(last)) == [2, "confirm_history"]


@run_async
async def test_simultaneous_bursts_longer_than_the_history_have_one_order(cluster):
    async with pair(cluster) as (a, b):
        clients = await asyncio.gather(a.subscriber(), b.subscriber())
        await asyncio.gather(a.send(*range(1, 301)), b.send(*range(301, 601)))
        first, second = [await client.take(600) for client in clients]
        assert first == second
        assert sorted(first, key=lambda number: number > 300) == list(range(1, 601))


@run_async
async def test_whispers_transient_broadcasts_and_exclusions(cluster):
    async with pair(cluster) as (a, b):
        near, far = await a.subscriber(), await b.subscriber()
        near.send("whisper", data="psst")
        assert await far.receive() == {"identifier": pubsub(), "message": "psst"}
        await a.send(1, transient=True, exclude_socket=far.sid)
        await a.send(2, transient=True, broadcast_type="typing")
        assert await far.take(1) == ["typing"]
        await a.send(3, exclude_socket=far.sid)
        await a.send(4)
        assert await near.take(4) == [1, "typing", 3, 4]
        assert await far.take(1) == [4]


@run_async
async def test_presence_is_one_set(cluster):
    async with pair(cluster, {"cable.presence_ttl": 0.1}) as (a, b):
        watcher, phone, laptop = await b.subscriber(), await a.subscriber(), await b.subscriber()
        await join(phone, "ada", "phone")
        assert await event(watcher) == ("join", "ada")
        await join(laptop, "ada", "laptop")
        phone.send("leave")
        await join(phone, "bob")
        assert await event(watcher) == ("join", "bob")
        async with serving(cluster.node(listen=LISTEN)) as (late,):
            assert await late.members() == await b.members() == {"ada": "laptop", "bob": None}
        await phone.close()
        assert await event(watcher) == ("leave", "bob")
        laptop.send("unsubscribe")
        assert await event(watcher) == ("leave", "ada")
        await until(lambda: not stored(a.node, "cablepresence"), interval=0.02)
        assert await a.members() == {}


@run_async
async def test_session_history_and_presence_outlast_a_stopped_node(cluster):
    async with pair(cluster, {"cable.restore_hold": 30}) as (a, b):
        watcher, client = await b.subscriber(), await a.subscriber()
        await join(client, "ada")
        assert await event(watcher) == ("join", "ada")
        await a.send(1)
        last = await client.receive()
        await client.close()
        a.node.stop()
        await b.send(2, 3)
        again = await b.connect(f"sid={client.sid}")
        assert again.first["restored_ids"] == [pubsub()]
        again.send("history", history=after(last))
        assert await again.take(3) == [2, 3, "confirm_history"]
        assert await watcher.take(3) == [1, 2, 3]
        assert await b.members() == {"ada": None}


@run_async
async def test_remote_disconnect_reaches_connections_and_sessions_everywhere(cluster):
    async with pair(cluster) as (a, b):
        near, far, ended = [await server.subscriber(query="username=ada") for server in (a, b, b)]
        other = await b.subscriber(query="username=bob")
        await ended.close()
        assert await a.node.broker.cable.disconnect("ada") == 2
        for client in (near, far):
            assert await client.receive() == goodbye("remote", False)
        for server in (a, b):
            assert not any([await server.restores(client) for client in (near, far, ended)])
            assert await server.restores(other)
        assert await a.restores(await b.subscriber(query="username=ada"))  # a new login
        copy = await a.connect(f"sid={other.sid}&username=bob")
        assert await b.node.broker.disconnect(other.client_id)
        assert await copy.receive() == goodbye("remote", True)
        assert not await a.restores(copy)


@pytest.mark.full
@run_async
async def test_sessions_move_between_this_release_and_the_last(cluster, tmp_path):
    release = unpack_release("44b25940", tmp_path / "release", ("broker", "_pybroker"))
    async with rails(Site()) as url:
        settings = {"cable.rpc_url": url}
        daemon = await asyncio.to_thread(cluster.daemon, settings, listen=LISTEN, root=release)
        async with serving(daemon, cluster.node(settings, listen=LISTEN)) as (old, new):
            for source, target in ((old, new), (new, old)):
                client = await source.subscriber(INBOX, query="key=a")
                async with asyncio.timeout(60):  # sessions are saved in the background
                    while not (await target.connect(f"key=a&sid={client.sid}")).first.get("restored_ids"):
                        await asyncio.sleep(0.05)
                assert not await new.restores(client, "key=b")


@pytest.mark.parametrize(("seed", "kills"), [(1, 1), pytest.param(2, 4, marks=pytest.mark.full)])
@run_async
async def test_anycable_client_moves_between_nodes_and_survives_their_death(cluster, seed, kills):
    chance = random.Random(seed)
    settings = {"cable.restore_hold": 10}  # a busy machine can delay the client's `history` command
    daemons = cluster.start_daemons(kills, settings, listen=LISTEN)
    async with (
        serving(cluster.node(settings, listen=LISTEN), *daemons) as servers,
        Proxy(servers[-1].port) as proxy,
        subscriber("extended", proxy.url) as restoring,
        subscriber("forgetful", proxy.url) as forgetful,
    ):
        sent = []

        async def broadcast(server):
            sent.append(len(sent) + 1)
            await server.send(sent[-1])

        async def wait_for_clients(slack=0):
            for client in (restoring, forgetful):
                await client.wait("message", max(1, len(sent) - slack))

        watcher = await servers[0].subscriber()
        restoring.send("join", 7, {"name": "Ada"})
        assert await event(watcher) == ("join", "7")
        watcher.send("whisper", data="psst")
        sent.append("psst")
        await wait_for_clients()
        await broadcast(servers[0])
        await wait_for_clients()
        while len(servers) > 1:
            for _ in range(100):
                await broadcast(chance.choice(servers))
                await wait_for_clients(slack=10)
                if chance.random() < 0.08:
                    proxy.cut(chance.choice(servers).port)
            victim = servers.pop()
            proxy.cut(victim.port)
            for _ in range(2):
                await broadcast(victim)
                await wait_for_clients()
            connects = len(restoring.events["connect"])
            victim.node.kill()
            for _ in range(5):
                await broadcast(servers[0])
            proxy.cut(servers[0].port)
            await wait_for_clients()
            assert restoring.events["connect"][connects:] == [True]
        assert restoring.events["message"] == forgetful.events["message"] == sent
        assert await watcher.take(len(sent) - 1) == sent[1:]  # and no presence event
        forgetful.send("members")
        assert await forgetful.wait("members") == [{"7": {"name": "Ada"}}]


@pytest.mark.full
@run_async
async def test_state_of_a_killed_node_can_be_revoked_and_expires(cluster):
    cluster.settings |= {"cluster.lease": LEASE, "cable.presence_ttl": 0.1, "cable.sessions_ttl": 2}
    async with serving(cluster.daemon(listen=LISTEN), cluster.node(listen=LISTEN)) as (a, b):
        ada, bob = await a.subscriber(query="username=ada"), await a.subscriber(query="username=bob")
        watcher = await b.subscriber(protocol=None)
        await join(ada, "ada")
        assert await event(watcher) == ("join", "ada")
        a.node.kill()
        assert await b.post({"command": "disconnect", "payload": {"identifier": "ada"}}) == 201
        for client, expected in ((ada, False), (bob, True)):
            again = await b.connect(f"sid={client.sid}&{client.login}")
            assert again.first.get("restored", False) == expected
            await again.close()
        assert await event(watcher) == ("leave", "ada")
        await until(
            lambda: not any(stored(b.node, f"cable{k}") for k in ("session", "presence", "revoked")),
            interval=0.02,
        )
        assert not await b.restores(bob)


@run_async
async def test_broadcast_that_cannot_be_stored_may_be_repeated(cluster):
    refusing = hook(on_publish=lambda *_: StoreUnavailable(StoreError("no answer")))
    async with serving(cluster.node(listen=LISTEN, hooks=[refusing])) as [node]:
        assert await node.post({"stream": "s", "data": "1"}) == 503  # a single broker answers 501


@pytest.mark.full
@run_async
async def test_short_outage_loses_no_message_subscription_or_disconnect(cluster):
    link = cluster.proxy()
    cluster.settings["cluster.lease"] = 60
    async with serving(cluster.node(listen=LISTEN, servers=link.url), cluster.node(listen=LISTEN)) as (a, b):
        client, revoked, late = await a.subscriber(), await a.connect("username=ada"), await a.connect()
        await b.send(1)
        last = await client.receive()
        link.cut()
        await until(lambda: a.node.get("/ready")[0] == 503, interval=0.02)
        assert await a.post({"stream": "s", "data": "refused"}) == 503
        late.send("subscribe", history=after(last))
        await b.send(2, 3)
        await b.node.broker.cable.disconnect("ada")
        link.heal()
        assert await client.take(2) == [2, 3]
        assert await late.take(4) == ["confirm_subscription", 2, 3, "confirm_history"]
        assert await revoked.receive() == goodbye("remote", False)


@pytest.mark.full
@run_async
async def test_fenced_node_closes_its_clients_and_keeps_their_sessions(cluster, redis):  # noqa: F811
    link = cluster.proxy()
    cluster.settings |= {"cluster.lease": LEASE, "cable.restore_hold": 10}
    fenced = cluster.node({"cable.redis_url": redis.url}, listen=LISTEN, servers=link.url)
    async with serving(fenced, cluster.node(listen=LISTEN)) as (a, b), subscriber("extended", a.url) as real:
        client = await a.subscriber()
        await join(client, "ada")
        redis.broadcast(1)  # which shows that a break in the channel loses nothing
        last = await client.receive()
        await until(redis.is_empty, interval=0.02)
        link.cut()
        redis.broadcast(3)
        assert await a.post({"stream": "s", "data": "never stored"}) == 503
        assert await client.close_code() == 1013
        with pytest.raises(Exception, match="503"):
            await a.connect()
        await b.send(2)
        again = await b.connect(f"sid={client.sid}")
        again.send("history", history=after(last))
        assert await again.take(2) == [2, "confirm_history"]
        assert redis.call("XLEN", KEY) == "1"
        link.heal()
        assert await again.take(1) == [3]
        assert await real.wait("message", 3) == [1, 2, 3]
        assert real.events["connect"] == [False, True]
        assert await a.members() == {"ada": None}


@pytest.mark.full
@run_async
async def test_new_stream_does_not_wait_for_the_lease_of_a_killed_node(cluster):
    killed = cluster.daemon(listen=LISTEN, lease=120)
    async with serving(cluster.node(listen=LISTEN, lease=120)) as (server,):
        killed.kill()
        async with subscriber("extended", server.url) as client:
            await server.send(1)
            assert await client.wait("message") == [1]


@pytest.mark.full
@run_async
async def test_lost_records_a_paused_node_and_a_killed_nats_server(cluster):
    cluster.settings |= {"cluster.lease": LEASE, "cable.restore_hold": 10}
    lossy = cluster.daemon(listen=LISTEN, servers=cluster.proxy(loss=0.1).url)
    async with (
        serving(lossy, cluster.node(listen=LISTEN, lease=60)) as (a, b),
        subscriber("extended", a.url) as client,
    ):
        for number in range(1, 91):
            await b.send(number)
            if number == 20:
                await client.wait("message", 20)
                lossy.pause()
                await until(lambda: json.loads(b.node.get("/ready")[1]).get("nodes") == 1, interval=0.02)
            elif number == 40:
                lossy.resume()
                await client.wait("message", 40)
            elif number == 60:
                cluster.server.kill()
                await until(lambda: b.node.get("/ready")[0] == 503, interval=0.02)
                cluster.server.start()
                await until(lambda: b.node.get("/ready")[0] == 200, interval=0.02)
        assert await client.wait("message", 90) == list(range(1, 91))
        assert client.events["connect"][:2] == [False, True]


@run_async
async def test_broadcast_must_fit_the_nats_server(make_cluster):
    small = make_cluster(nats_config="max_payload: 256KB")
    async with pair(small, {"cable.enabled": True}) as (a, b):
        client = await b.subscriber()
        assert await a.post({"stream": "s", "data": "x" * 262_144}) == 413
        for transient in (False, True):
            await a.send("x" * 257_900, transient=transient)
            assert await client.take(1) == ["x" * 257_900]


def test_history_is_required(cluster):
    with pytest.raises(ConfigError, match=r"cable\.history = false does not work in a cluster"):
        Broker(cluster.config({"cable.history": False}, listen=LISTEN))


@run_async
async def test_channels_work_within_each_node(cluster):
    nodes = [
        cluster.node({"channels.enabled": True, "channels.bridge": True}, listen=LISTEN) for _ in range(2)
    ]
    here, there = (f"ws://127.0.0.1:{node.port('ws')}/channels" for node in nodes)
    async with ChannelClient(here) as printer, ChannelClient(here) as app, ChannelClient(there) as far:
        for client, role in ((printer, "printer"), (app, "app"), (far, "printer")):
            await client.connect(role)
        assert await app.list_by_role("printer") == [printer.id]
        await (await app.open(printer.id)).send("hello")
        assert await (await anext(printer.incoming())).receive() == "hello"
        device = nodes[0].connect("device", **KEPT)
        device.subscribe("replies", qos=1)
        device.publish("$channels/register", b'{"role": "device"}', 0, response_topic="replies")
        device.expect("PUBLISH", topic_name="replies")
        (device_id,) = await app.list_by_role("device")
        await (await app.open(device_id)).send("hello")
        device.expect("PUBLISH", topic_name="replies")
        assert json.loads(device.expect("PUBLISH").payload)["payload"] == "hello"


@run_async
async def test_client_with_only_a_time_is_told_of_a_gap_by_any_node(cluster):
    settings = {"streams.maximum_messages": 2}

    async def history(server, since):
        client = await server.connect()
        assert await client.subscribe(history={"since": since})
        answer = await client.take(1)
        while not str(answer[-1]).endswith("_history"):
            answer += await client.take(1)
        await client.close()
        return answer

    async def mark():
        await asyncio.sleep(0.01)
        now = time.time()
        await asyncio.sleep(0.01)
        return now

    async def check(first, expected):
        async with serving(cluster.node(settings, listen=LISTEN)) as (joined,):
            for server in (first, joined):
                assert {since: await history(server, since) for since in expected} == expected
        joined.node.stop()

    async with serving(cluster.node(settings, listen=LISTEN)) as (first,):
        streams = first.node.broker.streams
        before = await mark()
        await first.send(1)
        await check(first, {before: [1, "confirm_history"]})
        between = await mark()
        await first.send(2, 3)
        expected = {before: ["reject_history"], between: [2, 3, "confirm_history"]}
        await streams.trim("s", before=2)
        await check(first, expected)
        await streams.delete("s")
        later = await mark()
        await first.send(4)
        await check(first, {between: ["reject_history"], later: [4, "confirm_history"]})


@run_async
async def test_cluster_that_has_only_read_redis_can_be_replaced_by_a_restore(cluster, redis, tmp_path):  # noqa: F811
    node = cluster.node({"cable.redis_url": redis.url}, listen=LISTEN)
    await until(lambda: redis.call("EXISTS", f"{KEY}:bx:subscriber") == "1", interval=0.02)
    node.stop()
    await asyncio.to_thread(commands.run, cluster, "backup", tmp_path / "backup")
    assert "restored" in await asyncio.to_thread(commands.run, cluster, "restore", tmp_path / "backup")
