"""ACL files with the cable and channels front ends."""

import json

from broker import AclFile
from broker.packet.packets import Publish
from tests.auth.acl.support import change_rules, login
from tests.cable.support import pubsub, serve
from tests.channels.support import serving
from tests.support.peer import run_async


@run_async
async def test_cable_streams_and_broadcasts(tmp_path):
    (tmp_path / "acl").write_text(
        "user ann\ntopic read s\nuser bob\ntopic read s\nuser $broadcast\ntopic write s"
    )
    key = {"Authorization": "Bearer key"}
    async with serve(AclFile(tmp_path / "acl"), broadcast_key="key") as server:
        ann, bob = [await server.subscriber(query=f"username={name}") for name in ("ann", "bob")]
        assert not await ann.subscribe(pubsub("other"))
        assert not await (await server.connect()).subscribe()
        assert await server.post({"stream": "other", "data": "1"}, key) == 403
        assert await server.post({"stream": "s", "data": "2"}, key) == 201
        assert await ann.take(1) == [2]

        await change_rules(server.broker, tmp_path, "user bob\ntopic read s")
        await server.broker.publish("s", "3")
        assert await bob.take(2) == [2, 3]
        assert await ann.take(1) == ["disconnect"]
        assert not await (await server.connect(f"username=ann&sid={ann.sid}")).subscribe()


@run_async
async def test_channel_roles_and_response_topics(tmp_path):
    rules = "pattern write $channels/register/%u\npattern write $channels/register\npattern read replies/%u\n"
    (tmp_path / "acl").write_text(rules)
    async with serving(f"acl.file={tmp_path / 'acl'}", "channels.bridge=true") as scene:
        printer = await scene.connect("printer", "?username=printer")
        ann = await scene.connect(query="?username=ann")
        assert "Not authorized" in (await ann.ask("register", role="printer")).values()
        assert (await ann.ask("register", role="ann"))["type"] == "registered"
        assert "Not authorized" in (await ann.ask("open", targetId=printer.id)).values()
        await change_rules(scene.broker, tmp_path, rules + "user ann\ntopic write $channels/open/printer")
        assert (await ann.ask("open", targetId=printer.id))["type"] == "channel_opened"

        bob = await login(scene.broker, "bob", "replies/#")
        request = ("$channels/register", b'{"role":"bob"}')
        assert await bob.publish(*request, 1, properties={"response_topic": "replies/ann"}) == 0x83
        await bob.publish(*request, properties={"response_topic": "replies/bob"})
        assert json.loads((await bob.expect(Publish)).payload)["type"] == "registered"
