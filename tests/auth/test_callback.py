"""The HTTP callback."""

import asyncio
import json
import ssl
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

import pytest
import trustme

from broker.config import Auth, HttpAuth
from broker.errors import BadUserNameOrPassword
from tests.auth.support import PASSWORDS, REFUSED, login, make_open_broker, problems
from tests.auth.test_default_proxies import proxy
from tests.cable.npm_clients import node
from tests.cable.support import Proxy, pubsub, serve
from tests.support.peer import Clock, run_async
from tests.support.waiting import until

UNAVAILABLE = 0x88


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        body = json.loads(text) if "json" in self.headers["Content-Type"] else dict(parse_qsl(text))
        self.server.requests.append((self.path, self.headers["Authorization"], body))
        status, text = self.server.answer
        time.sleep(self.server.seconds)
        if status == "hang" or body["username"] == "hang":
            self.rfile.read()
        elif status != "close":
            self.send_response(status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()
            self.wfile.write(text.encode())


@pytest.fixture
def service():
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.requests = []
        server.seconds = 0
        server.answer = (204, "")
        server.settings = f'[auth.http]\nurl = "http://127.0.0.1:{server.server_port}/in?a=1"\n'
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.mark.parametrize(
    ("status", "body", "expected"),
    [
        (204, "", "cy"),
        (200, '{"result": "allow"}', "cy"),
        (200, '{"result": "deny"}', REFUSED),
        (200, '{"result": "ignore"}', REFUSED),
        (400, "", REFUSED),
        (403, "", REFUSED),
        (404, '{"error": "no such user"}', REFUSED),
        (404, "{}", REFUSED),
        (404, "", UNAVAILABLE),
        (404, "404 page not found", UNAVAILABLE),
        (405, "<html>", UNAVAILABLE),
        (401, "<html>", REFUSED),
        (429, "", UNAVAILABLE),
        (200, "<html>", UNAVAILABLE),
        (307, "", UNAVAILABLE),
        (500, '{"result": "allow"}', UNAVAILABLE),
        ("close", "", UNAVAILABLE),
        ("hang", "", UNAVAILABLE),
    ],
)
@run_async
async def test_only_explicit_approval_admits(service, status, body, expected):
    service.answer = (status, body)
    async with make_open_broker(service.settings + ("timeout = 0.1" if status == "hang" else "")) as broker:
        assert await login(broker, "cy", "x") == expected
    assert len(service.requests) <= 1


@run_async
async def test_crowd_waits_for_its_turn_even_if_one_request_hangs(service, monkeypatch):
    monkeypatch.setattr("broker.auth.callback.MAX_REQUESTS", 2)
    service.seconds = 0.2
    async with make_open_broker("auth.failure_delay = 0\n" + service.settings + "timeout = 2") as broker:
        hanging = asyncio.create_task(login(broker, "hang", "x"))
        await until(lambda: service.requests)
        names = [f"u{number}" for number in range(14)]
        assert await asyncio.gather(*(login(broker, name, "x") for name in names)) == names
        assert await hanging == UNAVAILABLE
        assert not problems(broker)


@run_async
async def test_crowd_does_not_wait_for_a_silent_service(service, monkeypatch):
    monkeypatch.setattr("broker.auth.callback.MAX_REQUESTS", 2)
    async with make_open_broker("auth.failure_delay = 0\n" + service.settings + "timeout = 0.5") as broker:
        assert await asyncio.gather(*(login(broker, "hang", "x") for _ in range(14))) == [UNAVAILABLE] * 14
    assert len(service.requests) < 14


@pytest.fixture
def delays(monkeypatch):
    """The delays of the refusals, which are skipped."""
    recorded = []

    async def sleep(seconds):
        recorded.append(seconds)

    monkeypatch.setattr("broker.auth.throttle.sleep", sleep)
    return recorded


@pytest.mark.parametrize(
    ("status", "is_slowed", "is_failed_login", "is_problem"),
    [
        (400, True, True, False),
        (404, True, False, True),
        (200, True, False, True),
        (500, True, False, True),
        (503, False, False, True),
        ("close", False, False, True),
    ],
)
@run_async
async def test_any_answer_to_a_guess_slows_the_next(
    service, delays, caplog, status, is_slowed, is_failed_login, is_problem
):
    service.answer = (status, "")
    async with make_open_broker(service.settings) as broker:
        for guess in range(9):
            await login(broker, "cy", str(guess))
        assert (delays[-1:] == [2]) == is_slowed
        assert ("(failed login)" in caplog.text) == is_failed_login
        assert bool(problems(broker)) == ("(auth.http.url) is failing" in caplog.text) == is_problem
        service.answer = (204, "")
        assert await login(broker, "cy", "0") == "cy"
        assert problems(broker) == []


@run_async
async def test_framework_that_only_ever_answers_404_is_listed(service, delays):
    service.answer = (404, '{"detail": "Not Found"}')
    async with make_open_broker(service.settings) as broker:
        assert [await login(broker, "cy", str(guess)) for guess in range(9)] == [REFUSED] * 9
        assert "check the URL" in problems(broker)[0]


@pytest.mark.parametrize("library", [pytest.param("rails", marks=pytest.mark.full), "extended"])
@run_async
async def test_cable_clients_return_after_the_404_of_a_proxy(service, folder, caplog, library):
    service.answer = (200, '{"result": "allow", "acl": {"all": ["#"]}}')
    with proxy("nginx", service.server_port, "return 404;") as deploying:
        async with Proxy(deploying) as address:
            auth = Auth(http=HttpAuth(url=address.url.replace("ws:", "http:")))
            async with (
                serve(sections={"auth": auth}) as server,
                node("cable_client.mjs", library, f"{server.url}?username=cy&password=x", pubsub()) as client,
            ):
                await until(lambda: "status 404" in caplog.text)
                address.cut(service.server_port)
                await client.wait("subscribed")


@pytest.mark.parametrize("error", [KeyError("cy"), BadUserNameOrPassword()], ids=repr)
@run_async
async def test_a_login_function_that_raises_is_slowed_too(delays, error):
    def check(password):
        raise error

    broker = make_open_broker("")
    broker.login(check)
    async with broker:
        for guess in range(9):
            assert await login(broker, "cy", str(guess)) != "cy"
    assert delays[-1] == 2


@pytest.mark.parametrize("forget", ["time", "reload"])
@run_async
async def test_request_order_and_cache(service, forget):
    clock = Clock()
    async with make_open_broker(
        PASSWORDS + service.settings + 'authorization = "Bearer k"', clock=clock
    ) as broker:
        assert await login(broker, "ann", "wrong") == REFUSED
        assert await login(broker, 'Z"ë', "x", client_id="c") == 'Z"ë'
        body = {"username": 'Z"ë', "password": "x", "client_id": "c", "host": "127.0.0.1", "protocol": "mqtt"}
        assert service.requests == [("/in?a=1", "Bearer k", body | {"listener": broker.addresses[0]})]
        service.answer = (401, "")
        assert await login(broker, 'Z"ë', "x", client_id="c") == 'Z"ë'
        assert await login(broker, 'Z"ë', "y", client_id="c") == REFUSED
        if forget == "time":
            clock.now += 60
        else:
            await broker.reload()
        assert await login(broker, 'Z"ë', "x", client_id="c") == REFUSED


@run_async
async def test_https_verifies_the_server(service, monkeypatch):
    authority = trustme.CA()
    authority.cert_pem.write_to_path("ca.pem")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    service.get_request = lambda: (context.wrap_socket(service.socket.accept()[0], server_side=True), ("", 0))
    for expected in (UNAVAILABLE, "cy"):
        async with make_open_broker(service.settings.replace("http:", "https:")) as broker:
            assert await login(broker, "cy", "x") == expected
        monkeypatch.setenv("SSL_CERT_FILE", "ca.pem")


@pytest.mark.parametrize(
    ("mode", "encoding", "status", "body", "expected"),
    [
        ("status", "json", 200, "", "cy"),
        ("status", "form", 400, "", REFUSED),
        ("status", "json", 502, "", UNAVAILABLE),
        ("json", "json", 200, '{"Ok": true, "Error": ""}', "cy"),
        ("json", "json", 200, '{"ok": false, "error": "no"}', REFUSED),
        ("json", "json", 200, "<html>", UNAVAILABLE),
        ("text", "form", 200, "ok", "cy"),
        ("text", "json", 200, "wrong password", REFUSED),
    ],
)
@run_async
async def test_format_of_mosquitto_go_auth(service, mode, encoding, status, body, expected):
    service.answer = (status, body)
    async with make_open_broker(
        service.settings + f'format = "go-auth-{mode}"\nencoding = "{encoding}"'
    ) as broker:
        assert await login(broker, "cy", "a&b=ü", client_id="c") == expected
    assert service.requests[0][2] == {"username": "cy", "password": "a&b=ü", "clientid": "c"}
