"""A program that takes a new ClientID at each start leaves no device that needs attention."""

import pytest

from broker.packet.packets import Disconnect
from tests.support.peer import Peer, settle


@pytest.mark.parametrize(
    ("user_name", "steps", "expected"),
    [
        ("ha", "+a -a +b -b +c", []),
        ("ha", "+a -a +b -b", ["b"]),
        ("ha", "+a -a +b -b +b", []),
        ("ha", "+a +b -a -b +b", ["a"]),  # two devices share the user
        ("ha", "+lamp -lamp +tool -tool", ["lamp"]),
        ("ha", "+doorbell -doorbell +stranger", ["doorbell"]),
        ("ha", "+persistent -persistent +thermostat", ["persistent"]),
        ("ha", "+boiler +freezer +a -boiler -freezer -a +b", ["boiler", "freezer"]),
        ("ha", "+a -a +b +boiler", []),
        (None, "+a -a +b", ["a"]),
    ],
)
def test_attention(site, user_name, steps, expected):
    peers = {}

    async def take(step):
        name = step[1:]
        if step[0] == "+":
            peers[name] = Peer(site.broker)
            properties = {"session_expiry_interval": 3600 * (name == "persistent")}
            await peers[name].connect(
                name, user_name=name if name == "stranger" else user_name, properties=properties
            )
            return
        if name == "tool":
            peers[name].send(Disconnect())
        else:
            peers[name].drop()
        await settle(site.broker, name)

    for step in steps.split():
        site.clock.ahead += 1
        site.run(take(step))
    assert sorted(each["client_id"] for each in site.get("devices", state="attention")["items"]) == expected
    assert site.get("device-counts")["attention"] == len(expected)
