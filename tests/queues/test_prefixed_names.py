"""A queue name that begins with `$queue/` would mean a second queue, and is refused."""

import aiomqtt
import pytest

from broker import Broker, ConfigError, Queues, RemoteBroker, RemoteQueues
from broker.errors import TopicNameInvalid
from tests.app.support import device, receive
from tests.support.peer import run_async

ADVICE = "write 'emails'"


@pytest.mark.parametrize("is_remote", [False, True])
@run_async
async def test_name_is_refused_in_calls(is_remote):
    async with Broker(port=0) as broker, RemoteQueues(broker.addresses[0]) as far:
        queues = far if is_remote else broker.queues
        with pytest.raises(TopicNameInvalid, match=ADVICE):
            await queues.publish("shop", ["orders", "$queue/emails"], b"job")
        with pytest.raises(TopicNameInvalid, match=ADVICE):
            async with queues.subscribe("mailer", "$queue/emails"):
                pass
        await queues.publish("shop", "a/$queue/b", b"job")
        assert [each.name for each in await broker.queues.list()] == ["a/$queue/b"]


def test_name_is_refused_in_a_rule():
    with pytest.raises(ConfigError, match=ADVICE):
        Queues(rules=("a=$queue/emails",))


@run_async
async def test_name_is_refused_in_the_topic_of_a_job():
    async with Broker(port=0) as broker, RemoteBroker(broker.addresses[0]) as client:
        with pytest.raises(TopicNameInvalid, match=ADVICE):
            await client.publish("$queue/orders,$queue/emails", b"job", qos=1)


@run_async
async def test_jobs_of_an_earlier_release_can_be_read_and_deleted(tmp_path, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr("broker.queues.names.describe_prefixed_name", lambda name: "")
        async with Broker(listen=[], store=tmp_path / "db") as broker:
            await broker.queues.publish("shop", "$queue/emails", b"job")
    async with Broker(port=0, store=tmp_path / "db") as broker:
        async with device(broker, aiomqtt.ProtocolVersion.V311, identifier="reader") as reader:
            await reader.subscribe("$queue/$queue/emails", qos=1)
            assert (await receive(reader)).payload == b"job"
        await broker.queues.delete("$queue/emails")
