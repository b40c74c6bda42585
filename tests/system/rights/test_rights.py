"""Every way to log in, crossed with every way to read or write."""

from contextlib import AsyncExitStack

import pytest

from broker import Broker
from broker.config import load
from tests.cluster.harness import Cluster
from tests.support.effort import case
from tests.support.peer import run_async
from tests.system.rights.logins import LOGINS, WITHOUT_CLUSTER, Enhanced
from tests.system.rights.ways import MQTT_WAYS, WAYS, LoginRefused, User, echo

FEATURES = {
    "cable.enabled": "true",
    "cable.public_streams": "everywhere",
    "channels.enabled": "true",
    "streams.topics": "+/recorded",
}


def table(logins, step):
    """Without --full, take every *step*-th way of each login, and always the restored cable session."""
    rows = [
        case(
            kind,
            has_file,
            way,
            quick=(row - column) % step == 0 or name == "cable",
            id=f"{kind.__name__}{'-acl' * has_file}-{name}",
        )
        for row, (kind, has_file) in enumerate(logins)
        for column, (name, way) in enumerate((MQTT_WAYS if kind is Enhanced else WAYS).items())
    ]
    return pytest.mark.parametrize(("kind", "has_file", "way"), rows)


@run_async
async def check_rights(login, way, make_config, node_count):
    async with AsyncExitStack() as cleanup:
        await login.set_up(cleanup)
        listen = [f"{scheme}://127.0.0.1:0" for scheme in (("tls", "wss") if login.tls else ("tcp", "ws"))]
        config = make_config(FEATURES | login.settings, listen=listen)
        brokers = [Broker(config, hooks=login.hooks) for _ in range(node_count)]
        brokers[0].on("always/ask")(echo)
        for broker in brokers:
            login.attach(broker)
            await cleanup.enter_async_context(broker)
        user = User(login, brokers, cleanup)

        assert await way(user, "own")
        assert not await way(user, "foreign")

        login.areas.remove("own")
        await login.apply_rights(brokers)
        assert not await way(user, "own")
        assert await way(user, "spare")

        await login.remove_user(brokers)
        with pytest.raises(LoginRefused):
            await way(user, "spare")


@table(LOGINS + WITHOUT_CLUSTER, step=4)
def test_one_broker(kind, has_file, way, tmp_path, monkeypatch):
    def make_config(settings, listen):
        sets = [f"{name}={value}" for name, value in settings.items()]
        return load(environ={}, sets=sets, listen=listen)

    monkeypatch.chdir(tmp_path)
    check_rights(kind(has_file=has_file), way, make_config, node_count=1)


@table(LOGINS, step=len(WAYS))
def test_cluster(kind, has_file, way, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Cluster(tmp_path) as cluster:
        check_rights(kind(has_file=has_file), way, cluster.config, node_count=2)
