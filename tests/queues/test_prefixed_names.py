"""A queue name that begins with `$queue/` works, and gets one warning."""

import pytest

from broker import Broker, Config, Queues, RemoteQueues
from broker.cli.main import main
from tests.support.peer import run_async

ADVICE = "write 'emails'"


@pytest.mark.parametrize("is_remote", [False, True])
@run_async
async def test_name_works_and_is_reported_once_in_each_run(tmp_path, caplog, is_remote):
    for run in (1, 2):
        async with Broker(port=0, store=tmp_path / "db") as broker, RemoteQueues(broker.addresses[0]) as far:
            queues = far if is_remote else broker.queues
            for name in ("$queue/emails", "$queue/emails", "orders", "a/$queue/b"):
                await queues.publish("shop", name, b"job")
            async with queues.subscribe("mailer", "$queue/emails") as jobs:
                assert (await anext(jobs)).message.payload == b"job"
        assert caplog.text.count(ADVICE) == caplog.text.count("without $queue/") == run


@run_async
async def test_rule_is_reported_at_the_start_and_not_again(caplog):
    config = Config(queues=Queues(rules=("a=$queue/emails", "b=$queue/emails")))
    async with Broker(config, port=0) as broker:
        assert caplog.text.count(ADVICE) == 1
        await broker.publish("a", b"job", qos=1)
        assert await broker.queues.publish("shop", "$queue/emails", b"job") == {"$queue/emails": 2}
    assert caplog.text.count(ADVICE) == 1


@pytest.mark.parametrize(
    ("setting", "warnings"),
    [
        ('rules = ["a=$queue/emails", "b=$queue/emails"]', 1),
        ('rules = ["a=emails"]', 0),
    ],
)
def test_check_warns_and_accepts(tmp_path, capsys, caplog, setting, warnings):
    path = tmp_path / "broker.toml"
    path.write_text(f'listen = ["127.0.0.1:0"]\nstore.path = ":memory:"\n[queues]\n{setting}\n')
    assert main(["check", str(path)]) == 0
    assert (capsys.readouterr().err or caplog.text).count(ADVICE) == warnings
