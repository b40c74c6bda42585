"""examples/cable_sensors.html in headless Chromium, driven through its DevTools protocol."""

import asyncio
import base64
import json
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker import HookBase
from broker.outgoing.websocket import ClientSocket
from tests.cable.support import WAIT, Proxy, serve
from tests.support.peer import run_async
from tests.support.tools import require_tool
from tests.support.waiting import until

PAGE = Path(__file__).parents[2] / "examples" / "cable_sensors.html"
FLAGS = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--no-first-run", "--disable-sync", "--no-proxy-server"),
    *("--disable-background-networking", "--disable-component-update", "--remote-debugging-port=0"),
    *("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--window-size=1000,620"),
)


class Tab:
    def __init__(self, socket):
        self.socket = socket
        self.session = {}

    async def call(self, method, **params):
        self.socket.send(json.dumps({"id": 1, "method": method, "params": params, **self.session}))
        while "id" not in (reply := json.loads(await asyncio.wait_for(self.socket.receive(), WAIT))):
            assert reply["method"] != "Runtime.exceptionThrown", reply
        return reply["result"]

    async def run(self, script):
        return (await self.call("Runtime.evaluate", expression=script, returnByValue=True))["result"].get(
            "value"
        )

    async def expect(self, selector, *texts):
        for _ in range(WAIT * 20):
            found = await self.run(
                f"[...document.querySelectorAll('{selector}')].map(each => each.textContent)"
            )
            if found == list(texts):
                break
            await asyncio.sleep(0.05)
        assert found == list(texts)


@asynccontextmanager
async def browser(profile):
    program = require_tool("chromium", "chromium-browser", "google-chrome")
    address = profile / "DevToolsActivePort"
    with subprocess.Popen([program, *FLAGS, f"--user-data-dir={profile}", "about:blank"]) as process:
        try:
            await until(lambda: address.exists() and "\n" in address.read_text())
            tab = Tab(await ClientSocket.connect("ws://127.0.0.1:" + address.read_text().replace("\n", "")))
            target = await tab.call("Target.createTarget", url="about:blank")
            tab.session = await tab.call("Target.attachToTarget", flatten=True, **target)
            await tab.call("Runtime.enable")
            yield tab
            tab.socket.abort()
        finally:
            process.terminate()


@run_async
async def test_page_shows_readings_and_catches_up(tmp_path):
    subscribed = []

    class Subscriptions(HookBase):
        def on_subscribed(self, client, request, reason, identifier):
            subscribed.append(request)

    async def send_page(request):
        return web.FileResponse(PAGE)

    async with (
        serve(Subscriptions()) as server,
        Proxy(server.port) as proxy,
        RawTestServer(send_page, host="127.0.0.1") as site,
        browser(tmp_path / "profile") as tab,
    ):
        sensor = await server.mqtt()
        await tab.call("Page.navigate", url=f"{site.make_url('/')}?url={proxy.url}")
        await tab.expect("#status", "Connected")
        await until(lambda: len(subscribed) == 3)
        await sensor.publish("sensors/temperature", b"0")
        await sensor.publish("sensors/humidity", b"<b>48 %</b>")
        await tab.expect("output", "0", "<b>48 %</b>", "–")

        proxy.cut(None)
        await tab.expect("#status", "Reconnecting")
        for value in (b"20.5", b"21.5"):
            await sensor.publish("sensors/temperature", value, 1)
        proxy.target = server.port
        await tab.expect(".replayed", "21.5", "20.5")
        await sensor.publish("sensors/temperature", b"22.5")
        await tab.expect("section:first-child li", "22.5", "21.5", "20.5", "0")
        (tmp_path / "page.png").write_bytes(
            base64.b64decode((await tab.call("Page.captureScreenshot"))["data"])
        )

        await tab.run("document.querySelector('button').click()")
        await tab.expect("#status", "Offline")
        for _ in range(150):
            await sensor.publish("sensors/temperature", b"1", 1)
        await tab.run("document.querySelector('button').click()")
        await tab.expect("section:first-child p", "The missed readings are no longer available.")
