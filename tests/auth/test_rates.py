"""Slowed logins and input. Times are only lower bounds, which hold on a busy machine too."""

import asyncio
import itertools
import json
import threading
import time

import pytest

from broker.auth.hashes import Sha512Hash
from broker.auth.throttle import FORGET_AFTER_SECONDS, FREE_FAILURES, SLOTS_PER_ADDRESS
from broker.outgoing.websocket import ClientSocket
from broker.packet.packets import Publish
from tests.auth.support import PASSWORDS, REFUSED, connected, login, make_broker
from tests.support.peer import Clock, run_async

BUSY = 0x89
GUESSES = map(str, itertools.count())
LIMITS = ["limits.maximum_message_rate = 100", "limits.maximum_byte_rate = 100_000"]


@run_async
async def test_repeated_failures_hold_up_only_their_own_network():
    settings = """
        auth.failure_delay = "1h"
        limits.authentication_timeout = 1
        proxy = {networks = ["127.0.0.1"], protocol = true}
    """

    def attempt(password, host="2001:db8::1"):
        return login(broker, "ann", password, prefix=f"PROXY TCP6 {host} ::1 1 1\r\n".encode())

    clock = Clock()
    async with make_broker(PASSWORDS + settings, clock=clock) as broker:
        for _ in range(2):
            clock.now += FORGET_AFTER_SECONDS
            assert {await attempt(next(GUESSES)) for _ in range(FREE_FAILURES)} == {REFUSED}
        assert await attempt("ann-secret") == "ann"
        assert set(await asyncio.gather(*(attempt(next(GUESSES)) for _ in range(SLOTS_PER_ADDRESS)))) == {
            BUSY
        }
        assert await attempt("ann-secret", "2001:db8::2") == BUSY
        assert await attempt("ann-secret", "2001:db8:1::1") == "ann"


@run_async
async def test_parallel_failures_share_the_delay_and_free_their_slots():
    async with make_broker(PASSWORDS + "auth.failure_delay = 0.1") as broker:
        started = time.monotonic()
        assert set(await asyncio.gather(*(login(broker, "ann", next(GUESSES)) for _ in range(40)))) == {
            REFUSED
        }
        assert time.monotonic() - started > 0.35
        assert set(await asyncio.gather(*(login(broker, "ann", "ann-secret") for _ in range(40)))) == {"ann"}


@pytest.fixture
def hashing(monkeypatch):
    """Record each password that is hashed. Hashing waits for `may_finish`."""
    original = Sha512Hash.matches

    def matches(self, password):
        matches.passwords.append(password.decode())
        matches.may_finish.wait(30)
        return original(self, password)

    matches.passwords = []
    matches.may_finish = threading.Event()
    monkeypatch.setattr(Sha512Hash, "matches", matches)
    yield matches
    matches.may_finish.set()


@pytest.mark.parametrize("user", ["device{}", "ann"])
@run_async
async def test_outdated_devices_do_not_delay_a_correct_login(user, hashing):
    hashing.may_finish.set()
    async with make_broker(PASSWORDS + 'auth.failure_delay = "1h"') as broker:
        for _ in range(3):
            devices = (login(broker, user.format(number), "outdated") for number in range(50))
            assert set(await asyncio.gather(*devices)) == {REFUSED}
        assert len(hashing.passwords) <= (SLOTS_PER_ADDRESS if user == "ann" else 50)
        assert await login(broker, "bob", "bob-secret") == "bob"


@run_async
async def test_repeated_failure_is_delayed_without_a_slot():
    async with make_broker(PASSWORDS + "auth.failure_delay = 0.2") as broker:
        await asyncio.gather(*(login(broker, "ann", next(GUESSES)) for _ in range(10)))
        await login(broker, "ann", "outdated")
        started = time.monotonic()
        assert set(await asyncio.gather(*(login(broker, "ann", "outdated") for _ in range(50)))) == {REFUSED}
        assert time.monotonic() - started > 0.15


@run_async
async def test_hash_that_outlasts_its_login_serves_the_next_attempt(hashing):
    async with make_broker(PASSWORDS + "limits.authentication_timeout = 0.1") as broker:
        assert await login(broker, "ann", "ann-secret") == BUSY
        hashing.may_finish.set()
        while (result := await login(broker, "ann", "ann-secret")) == BUSY:
            pass
        assert (result, hashing.passwords) == ("ann", ["ann-secret"])


@pytest.mark.parametrize("limit", LIMITS)
@run_async
async def test_fast_mqtt_client_is_slowed_and_loses_nothing(limit):
    payloads = [bytes([number]) * 1000 for number in range(140)]
    async with make_broker(limit) as broker, connected(broker) as client:
        messages = broker.subscribe("a")
        started = time.monotonic()
        client.send(*(Publish("a", each) for each in payloads))
        assert [(await anext(messages)).payload for _ in payloads] == payloads
        assert time.monotonic() - started > 0.35


@pytest.mark.parametrize("limit", LIMITS)
@run_async
async def test_fast_websocket_client_is_slowed_and_loses_nothing(limit):
    async with make_broker(f"channels.enabled = true\n{limit}", "ws://127.0.0.1:0") as broker:
        client = await ClientSocket.connect(f"{broker.addresses[0]}/channels")
        started = time.monotonic()
        for number in range(140):
            client.send(json.dumps({"type": "register", "id": number, "role": "a"}).ljust(1000))
        assert [json.loads(await client.receive())["replyTo"] for _ in range(140)] == list(range(140))
        assert time.monotonic() - started > 0.35
        client.abort()


@run_async
async def test_logins_that_are_refused_as_busy_get_one_warning(monkeypatch, caplog):
    monkeypatch.setattr("broker.auth.throttle.MAX_WAITING", 0)
    async with make_broker(PASSWORDS) as broker:
        assert [await login(broker, "ann", "ann-secret") for _ in range(3)] == [BUSY] * 3
    warnings = [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]
    assert sum("logins are refused as busy" in each for each in warnings) == 1
