"""Follow the guides to clusters and to logins, from their own text."""

import json
import re
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import jwt
import pytest

from tests.project.examples.test_journeys import Reader
from tests.project.manual import ROOT, blocks_under, section
from tests.support.nats import find_server
from tests.support.ports import free_port
from tests.support.tools import require_tool

GUIDES = ROOT / "docs/operations"


@pytest.fixture
def reader(tmp_path):
    with ExitStack() as cleanup:
        yield Reader(tmp_path, cleanup)


def test_message_crosses_two_nodes(reader):
    reader.environment["PATH"] += f":{Path(find_server()).parent}"
    reader.ports["4222"] = str(free_port())
    reader.follow_part(section(GUIDES / "cluster.md", "Run two nodes on one machine"))


def test_user_from_a_table_gets_only_its_topics(reader):
    require_tool("sqlite3")
    reader.follow_part(section(GUIDES / "sql-users.md", "Check passwords against a table"))


SECRET = b"a key that only this test signs with"
ONLY_LAMP = [{"permission": "allow", "action": "all", "topic": "lamp"}]


def make_token(user):
    claims = {"sub": user, "exp": 2**32, "iss": "https://login.example.org", "aud": "mqtt"}
    return jwt.encode(claims | ({"acl": ONLY_LAMP} if user == "ann" else {}), SECRET)


class Callback(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer = {"result": "allow"} | ({"acl": ONLY_LAMP} if request["username"] == "ann" else {})
        body = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.parametrize(
    "heading", ["Log in with JSON Web Tokens (JWT)", "Check logins with an HTTP callback"]
)
def test_login_without_permissions_gets_only_what_the_file_grants(reader, heading):
    """Ann's token and the callback's answer for her have `acl`. Bob's have none."""
    server = reader.cleanup.enter_context(HTTPServer(("127.0.0.1", 0), Callback))
    threading.Thread(target=server.serve_forever).start()
    reader.cleanup.callback(server.shutdown)
    guide = GUIDES / "logins.md"
    [settings] = blocks_under(guide, heading, "toml")
    settings = re.sub("jwks_url = .*", f'secret = "{SECRET.decode()}"', settings)
    settings = settings.replace("https://app.example.org", f"http://127.0.0.1:{server.server_port}")
    (reader.folder / "broker.toml").write_text(settings)

    def publish(user, topic, comment=""):
        password = make_token(user)
        reader.run(
            f"pybroker pub -p {reader.ports['1883']} -u {user} -P {password} -t {topic} -m on{comment}"
        )

    reader.run(reader.localize("pybroker -c broker.toml -p 1883  # keeps running"))
    publish("ann", "lamp")
    publish("bob", "devices/bob/state", "  # fails")

    (reader.folder / "acl").write_text(re.search(r"pattern \w+ \S+%u/#", guide.read_text())[0])
    (reader.folder / "broker.toml").write_text(f'acl.file = "acl"\n{settings}')
    reader.run("pybroker ctl reload")
    publish("bob", "devices/bob/state")
    publish("bob", "lamp", "  # fails")
