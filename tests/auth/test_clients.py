"""Logins by third-party clients and through the JSON front ends."""

import asyncio
import getpass
import json
import signal
import subprocess
from pathlib import Path

import pytest
from paho.mqtt import MQTTException, publish

from broker.outgoing.websocket import ClientSocket, ConnectionClosed, UpgradeRefused
from tests.auth.support import PASSWORDS, make_broker, port, run_program, write_users
from tests.support.peer import run_async
from tests.support.process import FREE, ROOT, daemon
from tests.support.tools import require, require_tool


@pytest.mark.parametrize("algorithm", ["sha512", "sha512-pbkdf2"])
@run_async
async def test_mosquitto_and_pybroker_agree_on_a_file_that_both_wrote(algorithm):
    passwd = require_tool("mosquitto_passwd", install="mosquitto")
    pub = [require_tool("mosquitto_pub", install="mosquitto-clients"), "-t", "a", "-n", "-q", "1"]
    subprocess.run([passwd, "-H", algorithm, "-b", "passwords", "Zoë Ng", "pä: ss"], check=True)
    Path("m.conf").write_text(f"user {getpass.getuser()}\nlistener 0 m.sock\npassword_file passwords\n")
    cases = [
        (["-u", "Zoë Ng", "-P", "pä: ss"], 0),
        (["-u", "ann", "-P", "ann-secret", "-V", "5"], 0),
        (["-u", "Zoë Ng", "-P", "x"], 5),
        (["-u", "eve", "-P", "x", "-V", "5"], 0x87),
        (["-u", "ann"], 5),
        ([], 5),
    ]
    with subprocess.Popen([require_tool("mosquitto"), "-c", "m.conf"], stderr=subprocess.PIPE) as mosquitto:
        try:
            assert any(line.endswith(b" running\n") for line in mosquitto.stderr)
            async with make_broker() as broker:
                for target in (["--unix", "m.sock"], ["-h", "127.0.0.1", "-p", port(broker)]):
                    results = await asyncio.gather(
                        *(run_program(*pub, *target, *flags) for flags, _ in cases)
                    )
                    assert [status for status, _ in results] == [status for _, status in cases], target
        finally:
            mosquitto.kill()


@run_async
async def test_mqttjs():
    script = ROOT / "tests" / "system/end_to_end" / "js" / "login.mjs"
    node = require_tool("node", install="nodejs")
    require((script.parent / "node_modules").is_dir(), "npm, then run tests/install.sh")
    async with make_broker(listen="ws://127.0.0.1:0") as broker:
        assert await run_program(node, script, broker.addresses[0], "ann", "ann-secret", "x") == (
            0,
            "0\n135\n",
        )


def test_daemon_reloads_on_sighup(folder):
    with daemon(*FREE, "--set", f"auth.password_file={folder}/passwords") as pybroker:
        target = {"hostname": "127.0.0.1", "port": pybroker.port(), "qos": 1}
        Path("passwords").write_text("\nbroken")
        pybroker.process.send_signal(signal.SIGHUP)
        pybroker.until(pybroker.err, "previous rules stay in force: .*passwords, line 2")
        publish.single("a", auth={"username": "ann", "password": "ann-secret"}, **target)
        write_users("cy")
        pybroker.process.send_signal(signal.SIGHUP)
        pybroker.until(pybroker.err, "reloaded")
        publish.single("a", auth={"username": "cy", "password": "cy-secret"}, **target)
        with pytest.raises(MQTTException, match="Not authorized"):
            publish.single("a", auth={"username": "ann", "password": "ann-secret"}, **target)
        pybroker.process.terminate()
        assert pybroker.end()[0] == 0


@run_async
async def test_channels():
    async with make_broker(PASSWORDS + "channels.enabled = true", "ws://127.0.0.1:0") as broker:
        url = f"{broker.addresses[0]}/channels"
        for query in ("", "?username=ann&password=x"):
            with pytest.raises(UpgradeRefused, match="401"):
                await ClientSocket.connect(url + query)
        client = await ClientSocket.connect(f"{url}?username=ann&password=ann-secret")
        client.send('{"type": "register", "id": 1, "role": "a"}')
        assert json.loads(await client.receive())["type"] == "registered"
        write_users("bob")
        await broker.reload()
        with pytest.raises(ConnectionClosed) as caught:
            await client.receive()
        assert caught.value.code == 1008
        client.abort()


@run_async
async def test_cable_session_is_restored_only_with_a_valid_password():
    async def greeting(query):
        headers = {"Sec-WebSocket-Protocol": "actioncable-v1-ext-json"}
        client = await ClientSocket.connect(f"{broker.addresses[0]}/cable?{query}", headers)
        try:
            return json.loads(await client.receive())
        finally:
            client.abort()

    ann = "username=ann&password=ann-secret"
    async with make_broker(PASSWORDS + "cable.enabled = true", "ws://127.0.0.1:0") as broker:
        sid = (await greeting(ann))["sid"]
        for query in ("", "username=ann&password=x", f"sid={sid}", f"username=ann&sid={sid}"):
            assert (await greeting(query))["reason"] == "unauthorized"
        welcome = await greeting(f"{ann}&sid={sid}")
        assert welcome["restored"]
        write_users("bob")
        await broker.reload()
        assert (await greeting(f"{ann}&sid={welcome['sid']}"))["reason"] == "unauthorized"


@pytest.mark.parametrize(("query", "status"), [("", b"401"), ("?username=ann&password=ann-secret", b"201")])
@run_async
async def test_cable_broadcast_without_a_key_needs_a_password(query, status):
    body = '{"stream": "a", "data": "1"}'
    async with make_broker(PASSWORDS + "cable.enabled = true", "ws://127.0.0.1:0") as broker:
        reader, writer = await asyncio.open_connection("127.0.0.1", port(broker))
        writer.write(
            f"POST /_broadcast{query} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        assert (await reader.read()).split()[1] == status
        writer.close()
