"""A function in the setting `routers` gets a complete broker."""

from broker import Config
from tests.support.peer import Peer, memory_broker, run_async

SITE = """
from broker import Router

def make(broker):
    assert broker.addresses == [] and not broker.clients

    @broker.login
    def login(user_name, password):
        return (user_name, password) == ("ann", "secret")

    router = Router()

    @router.on("question")
    async def answer():
        await broker.publish("answer", "42")

    return router
"""


@run_async
async def test_function_defines_the_login_and_survives_a_restart(tmp_path):
    (tmp_path / "plant.py").write_text(SITE)
    broker = memory_broker(Config(routers=(f"{tmp_path}/plant.py:make",)), store=tmp_path / "broker.db")
    for _ in range(2):
        async with broker:
            peer = Peer(broker)
            assert not (await peer.connect("a", user_name="ann", password=b"secret")).reason_code
            assert (await Peer(broker).connect("b", user_name="bob", password=b"wrong")).reason_code
            await peer.subscribe("answer")
            await peer.publish("question")
            assert (await peer.recv()).payload == b"42"
