"""Handlers on a cluster get the messages of every node, whether they run in a node or in a worker."""

import queue

import pytest

from broker import BackgroundRemoteBroker


@pytest.mark.parametrize("form", ["embedded", "remote"])
def test_handler_gets_the_messages_of_every_node_and_answers_requests(cluster, form):
    nodes = [cluster.node(), cluster.node()]
    seen = queue.Queue()
    with BackgroundRemoteBroker(nodes[0].url()) as worker, BackgroundRemoteBroker(nodes[1].url()) as caller:
        app = nodes[0].broker if form == "embedded" else worker

        @app.on("{name}/n")
        def double(name: str, number: int):
            seen.put((name, number))
            return 2 * number

        for number in range(20):
            caller.publish("far/n", number, qos=1)
            worker.publish("near/n", number, qos=2)
        handled = [seen.get(timeout=60) for _ in range(40)]
        for name in ("far", "near"):
            assert [number for each, number in handled if each == name] == list(range(20))
        assert caller.request("far/n", 21, timeout=60).json() == 42
        caller.publish("state", "on", qos=1, retain=True)
        assert worker.get_retained("state").text == "on"
