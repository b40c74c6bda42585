"""A wrong first guess fails with advice."""

from dataclasses import dataclass

import pytest

from broker import BackgroundBroker, ClientInfo, Connect, Message, RemoteBroker
from broker.hook.login import Login
from tests.support.peer import Peer, memory_broker, run_async


def check_decorator_fails(broker):
    for decorator in (broker.subscribe("t"), broker.subscribe):
        with pytest.raises(TypeError, match=r"not a decorator; use @broker\.on"):
            decorator(lambda message: None)


@run_async
async def test_subscribe_as_a_decorator_advises_on():
    broker = memory_broker()
    check_decorator_fails(broker)
    async with broker:
        assert await (peer := Peer(broker)).connect("p")
        assert await peer.publish("t", qos=1) == 0x10  # the mistake has left no subscription


def test_subscribe_as_a_decorator_advises_on_in_other_brokers():
    background = BackgroundBroker(listen="tcp://127.0.0.1:0")
    check_decorator_fails(background)
    with background:
        check_decorator_fails(background)

        @run_async
        async def check_remote():
            async with RemoteBroker(background.addresses[0]) as remote:
                check_decorator_fails(remote)

        check_remote()


@run_async
async def test_username_advises_user_name():
    async with memory_broker() as broker:
        await Peer(broker).connect("c")
        for subject in (Connect(), ClientInfo("c"), Login("ada"), Message("t"), broker.clients["c"]):
            with pytest.raises(AttributeError, match="no attribute 'username'; use user_name"):
                subject.username  # noqa: B018
            assert "username" not in dir(subject) and "user_name" in dir(subject)
    with pytest.raises(AttributeError, match="use user_name"):
        ClientInfo("c").username = "ada"


def test_subclass_can_have_a_username():
    @dataclass(kw_only=True)
    class Account(Login):
        username: str

    assert Account("a", username="b").username == "b"
    assert "username" in dir(Account("a", username="b"))
