"""What the program or a hook does to a session stays with it on another node."""

from dataclasses import replace

from broker import HookBase
from tests.cluster.harness import KEPT
from tests.cluster.sessions import expect_only, resume, subscriber


class Prefix(HookBase):
    def on_subscribe(self, client, request):
        return replace(request, topic_filter=f"own/{request.topic_filter}")


def test_managed_session_moves_to_another_node(cluster):
    first, second = cluster.node(hooks=[Prefix()]), cluster.node(hooks=[Prefix()])
    subscriber(first, "cmd")
    assert first.run(first.broker.disconnect("device"))
    assert first.run(first.broker.subscribe_client("device", "t", qos=1))
    assert first.run(first.broker.send("device", "direct", "sent", qos=1))
    expect_only(resume(second), first.connect("publisher"), b"sent")
    assert second.run(second.broker.unsubscribe_client("device", "cmd"))
    assert [each.topic_filter for each in second.run(second.broker.list_subscriptions("device"))] == ["t"]
    assert second.run(second.broker.delete_session("device"))
    first.connect("device", session_present=False, **KEPT)
