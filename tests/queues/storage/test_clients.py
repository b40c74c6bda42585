"""Queue clients, cursors, leases and session states."""

import pytest

from broker.errors import LeaseLost, QuotaExceeded, SessionActive
from broker.queues.storage.session_states import RestoredState
from tests.queues.storage.host import Host
from tests.support.peer import run_async
from tests.support.waiting import until


async def subscribe(host, count, start=None):
    clients = host.logs.clients
    cursor = clients.open_cursor(clients.register("c", True, "ada"), await host.fill(count), start)
    return cursor, host.logs.leases.acquire("c")


@run_async
async def test_acknowledgements_out_of_order_survive_a_kill(file):
    async with Host(file) as host:
        cursor, lease = await subscribe(host, 520, 510)
        await host.logs.sync()
        commits = host.journal.commits
        assert [cursor.deliver(lease, offset) for offset in [*range(510, 517), 510]] == [1] * 7 + [2]
        assert [cursor.ack(lease, offset) for offset in (514, 511, 513, 513)] == [True, True, True, False]
        await until(lambda: host.journal.commits > commits)
        await host.restart(kill=True)
        client = host.logs.clients.get("c")
        cursor = client.cursors["q"]
        assert (client.user_name, client.persistent) == ("ada", True)
        assert (cursor.ack_floor, cursor.acked, cursor.next_offset) == (509, 514, 515)
        assert cursor.outstanding == {510: 2, 512: 1}


@run_async
async def test_ack_all_retention_seek_and_a_new_epoch(path):
    async with Host(path) as host:
        cursor, lease = await subscribe(host, 9)
        for offset in range(1, 6):
            cursor.deliver(lease, offset)
        cursor.ack_all(lease, 2)
        assert (cursor.acked, list(cursor.outstanding)) == (2, [3, 4, 5])
        await cursor.log.trim(5)
        cursor.discard_dropped()
        assert list(cursor.outstanding) == [5]
        with pytest.raises(ValueError, match="offset 11 is beyond 9"):
            cursor.seek(lease, 11)
        cursor.seek(lease, 10)
        assert (cursor.acked, cursor.outstanding, cursor.next_offset) == (9, {}, 10)
        host.logs.delete("q")
        lease.release()
        cursor, _ = await subscribe(host, 3, start=4)
        assert cursor.next_offset == 1


@run_async
async def test_only_the_current_lease_moves_a_cursor():
    async with Host(None) as host:
        cursor, first = await subscribe(host, 1)
        cursor.deliver(first, 1)
        for refused in (host.logs.leases.acquire, host.logs.clients.unregister):
            with pytest.raises(SessionActive, match="session active on local"):
                refused("c")
        first.release()
        second = host.logs.leases.acquire("c")
        with pytest.raises(LeaseLost):
            cursor.ack(first, 1)
        first.release()
        assert cursor.ack(second, 1)


@run_async
async def test_clients_are_limited_and_stay_deleted(path):
    async with Host(path) as host:
        clients = host.logs.clients
        for name in ("persistent", "active", "idle"):
            clients.register(name, False)
        clients.register("persistent", True)
        with pytest.raises(QuotaExceeded, match="maximum_clients = 3"):
            clients.register("fourth", False)
        clients.unregister("idle")
        await host.restart()
        assert [client.name for client in host.logs.clients] == ["persistent", "active"]


@run_async
async def test_session_state_keeps_the_last_value(file):
    async with Host(file) as host:
        states = host.logs.session_states
        for key in "ab":
            states.save(key, lambda: b"old")
            for part in "xy":
                states.save_part(key, part, lambda: b"part")
            await host.logs.sync()
        states.save_part("a", "y", None)
        states.save("a", lambda: b"new")
        states.delete("b")
        await host.restart()
        assert host.logs.session_states.take_restored() == {"a": RestoredState(b"new", {"x": b"part"})}
