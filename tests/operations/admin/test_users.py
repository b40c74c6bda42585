"""Users, bans and devices in the API, in `ctl` and on the dashboard."""

import io
import json
import socket

import pytest
import trustme

from broker.cli.main import main
from tests.auth.support import entry
from tests.operations.admin.chromium import MARKUP, browser  # noqa: F401
from tests.operations.admin.support import TOKEN
from tests.support.peer import Peer

READ_TOKEN = "a-token-that-only-reads"


@pytest.fixture
def secured(start, tmp_path):
    (tmp_path / "passwords").write_text(entry("ann"))
    (tmp_path / "rules").write_text("user ann\ntopic #\n")
    files = [f"auth.password_file={tmp_path}/passwords", f"acl.file={tmp_path}/rules"]
    return start(
        *files, f"http.token={TOKEN}", f"http.read_token={READ_TOKEN}", f"http.socket={tmp_path}/ctl"
    )


def connect(site, client_id, user_name, password):
    async def connect():
        peer = Peer(site.broker)
        peer.code = (
            await peer.connect(client_id, user_name=user_name, password=password.encode())
        ).reason_code
        return peer

    return site.run(connect())


def test_ctl(secured, tmp_path, capsys, monkeypatch):
    def ctl(*words, status=0):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"hunter2\n")))
        assert main(["ctl", "--url", f"unix:{tmp_path}/ctl", *words]) == status
        return "".join(capsys.readouterr())

    assert ctl("user", "add", "a/b?", "--read", "x/#", "--deny", "x/1") == "added a/b?\n"
    assert connect(secured, "plug", "a/b?", "hunter2").code == 0
    assert ctl("users", "a/").splitlines()[1].split(None, 3) == ["a/b?", "yes", "1", "read x/#, deny x/1"]
    assert "now: read x/#, deny x/1, write y" in ctl("rules", "a/b?", "--add", "--write", "y")
    assert "not in the password file" in ctl("rules", "typo", "--read", "y")
    assert "no topics of its own" in ctl("user", "add", "first")
    ctl("rules", "--everyone", "--write", "d/%u")
    assert ctl("user", "add", "second") == "added second\n"
    assert "everyone: write d/%u" in ctl("rules")
    password = ctl("user", "passwd", "a/b?", "--random").split()[-1]
    assert connect(secured, "plug", "a/b?", "hunter2").code == 0x87
    assert "wrong password" in ctl("explain", "--client", "plug").splitlines()[1]
    assert "has a new password" in ctl("device", "plug") and "wrong password" in ctl(
        "devices", "--state", "refused"
    )
    answer, warning = ctl("ban", "--user", "a/b?", "--for", "2h").splitlines()
    assert answer == "banned the user a/b? for 2 h, or until the broker restarts" and "store.path" in warning
    assert connect(secured, "plug", "a/b?", password).code == 0x8A
    assert "a/b?" in ctl("bans") and "is banned" in ctl("refused")
    ctl("unban", "--user", "a/b?")
    ctl("user", "delete", "a/b?")
    assert "has no user" in ctl("user", "delete", "a/b?", status=1)
    assert "an IP address" in ctl("ban", "--address", "example", status=1)


def test_change_of_rules_keeps_those_that_the_caller_has_not_seen(secured, tmp_path, capsys):
    (tmp_path / "rules").write_text("pattern deny secret/#\nuser ann\ntopic a\ntopic deny locks/#\n")
    for subject in ("ann", "--everyone"):
        assert main(["ctl", "--url", f"unix:{tmp_path}/ctl", "rules", subject, "--add", "--deny", "b"]) == 0
    assert "does not stop" not in capsys.readouterr().out
    assert secured.get("common-rules")["everyone"] == ["deny secret/#", "deny b"]
    change = {"user_name": "ann", "rules": ["read c"], "keep": True, "remove": ["readwrite a"]}
    assert secured.request("POST", "rules", change)[0] == 200
    assert secured.request("POST", "rules", {"user_name": "ann"})[0] == 400
    assert secured.get("users/ann")["rules"] == ["deny locks/#", "deny b", "read c"]


@pytest.mark.parametrize(
    ("file", "call", "outcome"),
    [
        ("passwords", ("POST", "users", {"user_name": "bob", "password": "x"}), "nothing was changed"),
        ("passwords", ("POST", "passwords", {"user_name": "ann", "password": "x"}), "your change is saved"),
        ("rules", ("DELETE", "users/ann"), "can no longer log in, but its rules remain"),
    ],
)
def test_error_in_a_file_says_what_was_changed(secured, tmp_path, file, call, outcome):
    with open(tmp_path / file, "a") as appended:
        appended.write("broken line\n")
    assert outcome in secured.request(*call)[1]["error"]
    assert secured.request("POST", "reload")[0] == 422
    assert "the last reload failed" in secured.get("status")["problems"][0]["text"]
    (tmp_path / file).write_text("")
    secured.request("POST", "reload")
    assert secured.get("status")["problems"] == []


def test_read_token_changes_nothing_and_sees_no_hash(secured):
    headers = {"Authorization": f"Bearer {READ_TOKEN}"}
    for path, methods in secured.get("openapi.json")["paths"].items():
        for method in map(str.upper, methods):
            target = path.replace("{user_name}", "ann").removeprefix("/api/v1/")
            if target == "requests":  # it needs the token of the request that it encloses
                continue
            answers = [secured.request(method, target, None, headers)]
            if path.startswith("/api/v1/"):
                answers.append(
                    secured.request("POST", "requests", {"method": method, "target": target}, headers)
                )
            for status, body in answers:
                assert (status == 403) == (method != "GET") and "$7$" not in json.dumps(body)


def test_failed_handshakes_are_listed(start, tmp_path):
    trustme.CA().issue_cert("localhost").private_key_and_cert_chain_pem.write_to_path(tmp_path / "server.pem")
    site = start("listen=tls://127.0.0.1:0", f"tls.certificate={tmp_path}/server.pem")
    for _ in range(3):
        with socket.create_connection(("127.0.0.1", site.port("tls"))) as device:
            device.sendall(b"\x10\x0c\0\4MQTT\4\2\0\0\0\0")
            while device.recv(100):
                pass
    site.wait_until(lambda: site.broker.stats.connections_refused == 3, "three refusals")
    [row] = site.get("refusals")["items"]
    assert (row["count"], row["cause"]) == (3, "handshake") and "MQTT without TLS" in row["text"]
    assert "MQTT without TLS" in site.get("status")["problems"][0]["text"]
    assert 'pybroker_clients_refused_total{cause="handshake"} 3' in site.get("/metrics")


def test_history_covers_the_last_day(start):
    site = start("capacity.sweep_interval=0", "capacity.sys_interval=0")
    for _ in range(800):
        site.broker._core.stats.publish_received += 10
        site.advance(120)
    day = site.get("history")["day"]
    assert 86_400 <= day[-1]["uptime"] - day[0]["uptime"] < 86_700
    assert day[-1]["messages_received"] - day[0]["messages_received"] == 7200


@pytest.mark.parametrize(
    "header", [b"", b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n", b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"]
)
def test_admin_port_takes_a_proxy_header_or_none(start, header):
    site = start("proxy.protocol=true", "proxy.networks=127.0.0.1")

    def status_of(request):
        with socket.create_connection(("127.0.0.1", site.http_port)) as balancer:
            balancer.sendall(header + request + b" HTTP/1.1\r\nHost: localhost\r\n\r\n")
            return int(balancer.recv(100).split()[1])

    assert status_of(b"GET /ready") == 200
    assert status_of(b"POST /api/v1/reload") == (403 if header else 200)


@pytest.mark.full
@pytest.mark.parametrize(("width", "scheme"), [(1280, "light"), (375, "dark")])
def test_pages(secured, browser, tmp_path, width, scheme):  # noqa: F811
    from playwright.sync_api import expect

    page = browser.new_page(viewport={"width": width, "height": 800}, color_scheme=scheme)
    errors = []
    page.on("pageerror", errors.append)
    page.on("dialog", lambda dialog: dialog.accept() if dialog.type == "confirm" else errors.append(dialog))

    def look(name):
        page.screenshot(path=tmp_path / f"{name}.png", full_page=True)
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert page.locator("main img").count() == 0

    for step in range(730):
        secured.broker._core.stats.publish_received += 600 + step % 200 * 9
        secured.advance(120)
    page.goto(secured.broker.http_address)
    page.get_by_label("Token").fill(TOKEN)
    page.keyboard.press("Enter")
    expect(page.locator("#message-chart")).to_contain_text("1 d ago")
    look("overview")

    page.get_by_role("link", name="Users").click()
    for name, value in (("user_name", MARKUP), ("password", "hunter2"), ("rules", "wrote a")):
        page.fill(f"#user-add [name={name}]", value)
    page.get_by_role("button", name="Add user").click()
    expect(page.locator("#user-add output")).to_contain_text("invalid rule 'wrote a'")
    page.fill("#user-add [name=rules]", "write sensors/kitchen/#\nread commands/kitchen")
    page.get_by_role("button", name="Add user").click()
    expect(page.locator("#user-list")).to_contain_text("read commands/kitchen")
    page.fill("#ban-add [name=value]", "203.0.113.9/24")
    page.get_by_role("button", name="Ban and disconnect").click()
    expect(page.locator("#ban-list")).to_contain_text("203.0.113.0/24")
    assert connect(secured, "shellyplusht-08b61fcb00a4", MARKUP, "hunter2").code == 0
    assert connect(secured, "zigbee2mqtt", "ann", "ann-secret").code == 0
    for _ in range(2):
        connect(secured, "shellyplusht-08b61fcb77e1", "ann", "old")
    look("users")
    page.get_by_role("button", name="Lift").click()
    expect(page.locator("#ban-list")).to_contain_text("Nobody is banned")
    page.get_by_role("button", name=MARKUP).click()
    look("user")
    page.get_by_role("button", name="Remove user").click()
    expect(page.locator("#user-result")).to_contain_text("Removed")

    page.get_by_role("link", name="Clients").click()
    expect(page.locator("#client-list")).to_contain_text("was removed")
    expect(page.locator("#refusal-list tbody tr")).to_have_count(1)
    look("devices")
    page.get_by_role("button", name="shellyplusht-08b61fcb00a4").click()
    expect(page.locator("#client-facts")).to_contain_text("Last left")
    look("device")
    assert not errors
