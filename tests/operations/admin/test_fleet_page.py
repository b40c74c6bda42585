"""Five thousand devices, from the factory tutorial's commands to the dashboard. It leaves screenshots."""

import re
import shlex
import socket
import ssl
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from broker import Version
from broker.cli.main import main
from broker.packet.codec import encode
from broker.packet.packets import Connect, Publish
from broker.runtime import system
from tests.operations.admin.chromium import browser as browser
from tests.operations.admin.support import TOKEN
from tests.support.process import ROOT, WAIT, daemon

pytestmark = pytest.mark.full
VERSION = Version.MQTT_3_1_1
NAMES = [f"machine-{number:04}" for number in range(5000)]
CUT_OFF = NAMES[7::251]
MISCONFIGURED = NAMES[1000::1500]


def follow_guide(start):
    command = re.search(f"^pybroker ({start}.*)", (ROOT / "docs/tutorials/factory.md").read_text(), re.M)[1]
    assert main(shlex.split(command)) == 0


def connect_all(stack, port, names):
    """Every second device has a persistent session."""
    passwords = dict(line.split(",") for line in Path("logins.csv").read_text().split())
    context = ssl.create_default_context(cafile="ca.pem")
    sockets = {}

    def connect(name):
        raw = socket.create_connection(("127.0.0.1", port), WAIT)
        sockets[name] = stack.enter_context(context.wrap_socket(raw, server_hostname="127.0.0.1"))
        login = {"user_name": name, "password": passwords[name].encode(), "keep_alive": 0}
        sockets[name].sendall(encode(Connect(name, VERSION, name[-1] in "02468", **login), VERSION))

    with ThreadPoolExecutor(32) as pool:
        list(pool.map(connect, names))
    assert {each.recv(4)[3] for each in sockets.values()} == {0}
    return sockets


@pytest.mark.long
def test_find_the_broken_devices(browser, tmp_path, monkeypatch):
    system.raise_descriptor_limit()
    monkeypatch.chdir(tmp_path)
    follow_guide("init")
    flags = ("-c", str(tmp_path / "broker.toml"), "--listen=tls://127.0.0.1:0", "--http=https://127.0.0.1:0")
    store = {"PYBROKER_STORE_PATH": str(tmp_path / "broker.db")}
    Path("machines.csv").write_text(
        "Device;Hall\r\n" + "".join(f"{each};Süd\r\n" for each in NAMES), "utf-8-sig"
    )
    with ExitStack() as stack, daemon(*flags, **store) as run:
        port = run.port()
        follow_guide("ctl rules")
        follow_guide("ctl import-users")
        connect_all(stack, port, NAMES)
        run.process.terminate()
        assert run.end()[0] == 0
    with ExitStack() as stack, daemon(*flags, **store) as run:
        sockets = connect_all(stack, run.port(), [each for each in NAMES if each not in CUT_OFF[:10]])
        for name, sock in sockets.items():
            topic = f"{'machine' if name in MISCONFIGURED else 'machines'}/{name}/strokes"
            sock.sendall(encode(Publish(topic, b"1"), VERSION))
        for name in CUT_OFF[10:]:
            sockets[name].close()
        url = run.until(run.out, r"https://127.0.0.1:\d+")[0]
        assert main(["ctl", "ban", "--user", CUT_OFF[0]]) == 0
        for width in (1280, 375):
            with browser.new_page(viewport={"width": width, "height": 900}, ignore_https_errors=True) as page:
                click_through(page, url, width)


def click_through(page, url, width):
    from playwright.sync_api import expect

    def check_layout(name):
        page.screenshot(path=Path(f"{name}-{width}.png").absolute())
        assert page.evaluate("document.documentElement.scrollWidth") <= width

    errors = []
    page.on("pageerror", lambda error: errors.append(error))
    page.goto(url)
    page.get_by_label("Token").fill(tomllib.loads(Path("broker.toml").read_text())["http"]["token"])
    page.keyboard.press("Enter")
    expect(page.locator("#tiles")).to_contain_text("4,98020 more offline")
    check_layout("overview")
    page.get_by_role("link", name="Need attention 23").click()
    names = page.locator("#client-list td:first-child > button")
    expect(names).to_have_text([*MISCONFIGURED, *CUT_OFF])
    expect(page.locator("#device-groups")).to_contain_text("All devices 5,000")
    expect(page.locator("#client-list")).to_contain_text("the broker was stopped")
    check_layout("attention")
    names.first.click()
    expect(page.locator("dialog[open]")).to_contain_text(f"machine/{MISCONFIGURED[0]}/strokes")
    check_layout("device")
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Client ID").click()
    expect(names).to_have_text(sorted([*MISCONFIGURED, *CUT_OFF]))
    page.get_by_role("link", name="Users").click()
    expect(page.locator("#user-list")).to_contain_text(f"{CUT_OFF[0]} banned")
    check_layout("users")
    if width < 800:
        page.get_by_role("button", name="Add…").click()
    expect(page.locator("#user-add")).to_be_in_viewport()
    page.fill("#user-add [name=user_name]", f"new-{width}")
    page.get_by_role("button", name="Add user").click()
    expect(page.locator("#user-add output")).to_contain_text(re.compile("only now: [0-9a-f]{32}"))
    assert f"new-{width}:$7$1$" in Path("passwords").read_text()
    assert not errors


def test_reader_sees_present_rates_and_searches_topics(start, browser):
    from playwright.sync_api import expect

    site = start(f"http.read_token={TOKEN}", "capacity.sweep_interval=0")
    site.publish_all(["home/Kitchen/light", "home/hall/light"], retain=True)
    site.connect("viewer", "news", qos=0)
    for seconds in (700, 120, 2):
        site.advance(seconds)
    site.publish_all(["news"] * 160)
    site.advance(2)
    with browser.new_page() as page:
        page.goto(site.broker.http_address)
        page.get_by_label("Token").fill(TOKEN)
        page.keyboard.press("Enter")
        expect(page.locator("#message-chart")).to_contain_text(re.compile(r"Out [1-9]"))
        page.get_by_role("link", name="Topics").click()
        page.get_by_label("Topic filter", exact=True).fill("kitchen")
        page.keyboard.press("Enter")
        expect(page.locator("#tree")).to_have_text(re.compile("^home1Kitchen"))
        expect(page.locator("#publish")).to_be_hidden()
