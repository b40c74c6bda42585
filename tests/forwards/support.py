"""A test broker with forwards, and a webhook that answers as a test tells it to."""

import asyncio
import json
import sqlite3
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.request import urlopen

import pytest

from broker import Config, Unavailable
from broker.config import from_table
from broker.core.service import Service
from broker.testing import MqttBroker
from tests.support.mysql import MYSQL
from tests.support.waiting import wait_until

QUEUE = "@app/forward.history/plant/*/state"
HTTP = {"listen": "127.0.0.1:0"}
COLUMNS = {"machine": "{machine}", "celsius": "$.sensor.temperature"}
# For the tests that need neither a conversion nor SQL that MariaDB lacks.
with_mariadb = pytest.mark.parametrize("database", ["sqlite", "postgresql", "mariadb", MYSQL], indirect=True)


def forward(to, **settings):
    table = {} if to.startswith(("http", "kafka", "{")) else {"table": "states"}
    return {"name": "history", "topic": "plant/{machine}/state", "to": to, **table, **settings}


def count_rows(database):
    return database.query("SELECT count(*) FROM states")[0][0]


def catch_up(plant, database, count):
    wait_until(lambda: plant.wait() or count_rows(database) == count, "the rows")


class Plant(MqttBroker):
    def __init__(self, *forwards, **settings):
        self.settings = {"listen": "tcp://127.0.0.1:0", **settings}
        super().__init__(settings={**self.settings, "forwards": list(forwards)}, timeout=60)

    def send(self, *payloads, machine="press"):
        """Publish, and wait until the forwards have done what they can. A number is a temperature."""
        for payload in payloads:
            if not isinstance(payload, bytes):
                document = payload if isinstance(payload, dict) else {"sensor": {"temperature": payload}}
                payload = json.dumps(document)
            self.publish(f"plant/{machine}/state", payload, qos=1)
        self.wait_for_handlers()

    def wait(self, seconds=31):
        self.clock.advance(seconds, keep_connected=True)
        self.wait_for_handlers()

    def use_up_retries(self, messages=1):
        for _ in range(8 * messages):
            self.wait()

    def lose_the_first_answer(self):
        """Have the first saved batch delivered again. Return a list that gets each successful call."""
        seen = []

        @self.broker.middleware
        def lose(call):
            yield
            seen.append(call)
            if len(seen) == 1:
                raise Unavailable

        return seen

    def reload(self, *forwards):
        table = {**self.settings, "listen": list(self.broker.config.listen), "forwards": list(forwards)}
        result = asyncio.run(self.broker.reload(from_table(Config, table, "settings")))
        self.wait_for_handlers()
        return result

    def dead_letters(self, queue=QUEUE):
        return asyncio.run(self.broker.queues.dead_letters(queue))

    def errors(self, queue=QUEUE):
        return [each.error for each in self.dead_letters(queue)]

    def problems(self):
        services: list[Service] = self.broker._core.services
        return "\n".join(each.text for service in services for each in service.problems())

    def metrics(self):
        with urlopen(f"{self.broker.http_address}/metrics") as answer:
            return answer.read().decode()

    def expect_problem(self, text):
        self.wait_until(lambda: text in self.problems())


class SqliteFile:
    is_sqlite = True

    def __init__(self, path):
        self.path = path
        self.url = f"sqlite:///{path}"

    def query(self, sql):
        with closing(sqlite3.connect(self.path, 60)) as connection, connection:
            return connection.execute(sql).fetchall()


class Request(NamedTuple):
    path: str
    headers: dict
    body: dict | str


class MockWebhook(ThreadingHTTPServer):
    """`answer` takes a Request, and returns a status, or a status, headers and optionally a body."""

    request_queue_size = 128

    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), Receiver)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.url = f"http{'s' if tls else ''}://127.0.0.1:{self.server_port}"
        self.requests = []
        self.answer = lambda request: 200
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __exit__(self, *error):
        self.shutdown()
        self.server_close()

    @property
    def payloads(self):
        return [each.body["payload"] for each in self.requests]


class Receiver(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def handle(self):
        with suppress(ConnectionError):
            super().handle()

    def do_POST(self):
        size = int(self.headers["Content-Length"])
        if len(body := self.rfile.read(size)) < size:  # the broker was killed
            return
        is_text = self.headers["Content-Type"].startswith("text/plain; ")
        request = Request(self.path, dict(self.headers), body.decode() if is_text else json.loads(body))
        self.server.requests.append(request)
        answer = self.server.answer(request)
        status, headers, *given = answer if isinstance(answer, tuple) else (answer, {})
        echo = f"{self.path} {self.headers['Authorization']}"
        self.send_response_only(status, echo)
        body = (given[0] if given else echo).encode()
        for name, value in {"Content-Length": len(body), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)
