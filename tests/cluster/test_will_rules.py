"""An `on_connect` hook changes the rights of a stored will only if the hook returns Permissions."""

import pytest

from broker import Permissions
from tests.cluster.commands import run, single_broker
from tests.cluster.harness import KEPT
from tests.conformance import wire
from tests.support.made import hook
from tests.support.releases import unpack_release
from tests.support.waiting import wait_until

WILL = wire.will("status", b"gone", qos=1, will_delay_interval=3000, response_topic="answer")
VERDICTS = {"admits": True, "grants": Permissions(publish="status")}
RELEASED_HOOK = """
from broker import HookBase

class Admit(HookBase):
    def on_connect(self, client, packet):
        return True
"""
CASES = [
    *(
        (move, verdict)
        for move in ("store to store", "store to node", "node to node")
        for verdict in VERDICTS
    ),
    ("0.6.0 store to store", "admits"),
    ("0.6.0 node to node", "admits"),
]


def start_release(cluster, tmp_path, sets):
    root = unpack_release("046ac704", tmp_path / "release", ("broker", "_pybroker"))
    (root / "admit.py").write_text(RELEASED_HOOK)
    flags = ["--listen=tcp://127.0.0.1:0", "--hook=admit:Admit", *(f"--set={each}" for each in sets)]
    return cluster.serve(*flags, root=root).wait_ready()


@pytest.fixture
def received_wills(cluster, tmp_path, move, verdict):
    """Leave a will with one broker, and return what a handler of the next broker receives."""
    store = tmp_path / "broker.db"
    hooks = [hook(on_connect=lambda client, _: VERDICTS[verdict] if client.user_name else True)]

    def start(kind, rules):
        (tmp_path / "acl").write_text(rules)
        settings = {"acl.file": tmp_path / "acl"} if rules else {}
        sets = [f"{key}={value}" for key, value in settings.items()]
        if kind == "node":
            return cluster.node(settings, hooks=hooks)
        if kind == "store":
            return single_broker(cluster, store, *sets, hooks=hooks)
        sets += cluster._sets({}, {}) if "node" in kind else [f"store.path={store}"]
        return start_release(cluster, tmp_path, sets)

    def receive(old_rules, new_rules):
        source, target = move.split(" to ")
        first = start(source, old_rules)
        first.connect("pump", user_name="pump", will=WILL, **KEPT)
        first.stop()
        if move == "store to node":
            run(cluster, "import", store)
        second = start(target, new_rules)
        seen = []

        async def add_handler():
            second.broker.on("status", name="status")(lambda message: seen.append(message))

        async def publish(payload):
            await second.broker.publish("status", payload, qos=1)

        second.run(add_handler())
        wait_until(lambda: second.run(publish(b"start")) or seen, "the handler", interval=0.1)
        second.connect("pump", user_name="pump")  # a clean start ends the session, so the will is due
        second.run(publish(b"end"))
        wait_until(lambda: seen[-1].payload == b"end", "the last message")
        return [message for message in seen if message.payload == b"gone"]

    return receive


@pytest.mark.parametrize(("move", "verdict"), CASES)
def test_current_acl_file_judges_the_will(received_wills, verdict):
    wills = received_wills("pattern write status\n", "pattern read status\n")
    assert len(wills) == (verdict == "grants")


@pytest.mark.parametrize(("move", "verdict"), CASES)
def test_will_without_rules_keeps_its_response_topic(received_wills, verdict):
    [will] = received_wills("", "")
    assert ("response_topic" in will.properties) == (verdict == "admits")


def test_released_node_takes_over_a_will_whose_login_had_permissions(cluster, tmp_path):
    first = cluster.node(hooks=[hook(on_connect=lambda *_: VERDICTS["grants"])])
    first.connect("pump", user_name="pump", will=WILL, **KEPT)
    first.stop()
    second = start_release(cluster, tmp_path, cluster._sets({}, {}))
    watcher = second.connect("watcher")
    watcher.subscribe("status")
    second.connect("pump", user_name="pump")
    assert watcher.recv().payload == b"gone"
