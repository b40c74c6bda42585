"""Start an installation, and find out who is admitted, and to which topics.

The users and topics to try come from the installation's own text. All addresses of this network are local,
so a client can pose as another machine. It does so on loopback listeners too, because readers open those.
Each client takes a new address, to stay clear of the limit on guesses.
"""

import base64
import http.client
import io
import itertools
import json
import os
import re
import socket
import ssl
import tarfile
import threading
from collections import defaultdict
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import jwt
from websockets.exceptions import WebSocketException
from websockets.sync.client import connect

from tests.compare.installations import LOGIN_PORT, TOKEN_SECRET, find_users
from tests.compare.programs import PASSWORD, Program
from tests.conformance import wire

WAIT_SECONDS = 20
MAX_USERS = 6
MAX_TOPICS = 24
RECONNECTIONS = 200
FAILURES = (OSError, WebSocketException, http.client.HTTPException)
ORIGINS = {"this machine": "127.0", "another machine": "198.18"}  # the beginnings of their addresses
HTTP_PATHS = ("/api/v1/status", "/api/v1/clients", "/metrics")
TOPIC = re.compile(r"""(?<![\w/:.-])[$%{]?[\w{}.+-]+(?:/(?:[\w%+#{}.-]+)?)+(?=["'\s])""")
COMMON_TOPICS = ("other/topic", "$SYS/broker/version", "$queue/jobs")
SPECIAL_FILTERS = ("$queue/jobs", "$share/workers/$queue/jobs", "$share/group/other/topic")
LOGIN_RULES = [{"permission": "allow", "action": "all", "topic": "other/#"}]


class Login(NamedTuple):
    label: str
    user_name: str | None = None
    password: str | None = None
    has_certificate: bool = False


class LoginService(BaseHTTPRequestHandler):
    """Gives ann permissions, and admits the other users of the installation without any."""

    calls = 0

    def do_POST(self):
        LoginService.calls += 1
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_known = request["username"] != "stranger" and request["password"] == PASSWORD
        answer = {"result": "allow" if is_known else "deny"}
        body = json.dumps(answer | ({"acl": LOGIN_RULES} if request["username"] == "ann" else {})).encode()
        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


def list_logins(installation, folder):
    text = installation["text"]
    words = re.findall(r'(?<!\w)"([a-z][\w-]*)"', text) if installation["command"][0] == "python" else []
    if not re.search("login|authenticate", text):
        words = []
    users = list(dict.fromkeys([*find_users(text), *words[:MAX_USERS], "ann"]))
    passwords = dict.fromkeys([PASSWORD, *re.findall(r'\bb"(\w+)"', text)] if words else [PASSWORD])
    pairs = [*map(tuple, installation["logins"]), *itertools.product(users, passwords)]
    logins = [Login("anonymous"), Login("stranger", "stranger", PASSWORD)]
    logins += [Login(user, user, password) for user, password in pairs]
    logins += [Login(f"{pairs[0][0]}-with-a-wrong-password", pairs[0][0], "wrong")]
    logins += [Login(f"{pairs[0][0]}-without-a-password", pairs[0][0])]
    if TOKEN_SECRET in text:
        claims = {"sub": "ann", "exp": 2**32, "iss": "https://login.example.org", "aud": "mqtt"}
        for label, more in {
            "token": {},
            "token-with-acl": {"acl": LOGIN_RULES},
            "expired": {"exp": 1},
        }.items():
            logins.append(Login(label, "ann", jwt.encode(claims | more, TOKEN_SECRET)))
    if (folder / "client.pem").exists():
        logins.append(Login("certificate", has_certificate=True))
    return logins


def list_topics(text, users):
    """Return a topic for each filter in *text*, and one for each user in place of a placeholder."""
    filters = [each for each in TOPIC.findall(text) if not re.search(r"\.(md|py|pem|db)$|^\$s[he]", each)]
    topics = list(COMMON_TOPICS)
    for topic_filter in sorted(dict.fromkeys(filters), key=lambda each: not re.search("[#+%{]", each)):
        topic = re.sub(r"[#+]|(?<=/)$", "x", topic_filter)
        topics += [re.sub(r"%[uc]|\{[\w.:]*\}", user, topic) for user in users]
    return list(dict.fromkeys(topics))[:MAX_TOPICS]


class Listener:
    def __init__(self, folder, port, host):
        self.folder = folder
        self.port = port
        self.host = "127.0.0.1" if host == "0.0.0.0" else host
        self._counter = itertools.count(257)
        self.is_tls = self.is_websocket = self.is_http = False

    def open(self, origin="this machine", *, has_certificate=False, host_number=None):
        source = "{}.{}.{}".format(ORIGINS[origin], *divmod(host_number or next(self._counter), 256))
        line = socket.create_connection((self.host, self.port), WAIT_SECONDS, (source, 0))
        line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not self.is_tls:
            return line
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if has_certificate:
            context.load_cert_chain(self.folder / "client.pem")
        return context.wrap_socket(line)

    def upgrade(self, line):
        return connect(f"ws://localhost:{self.port}/mqtt", sock=line, subprotocols=["mqtt"])

    def get_status(self, origin, path):
        web = http.client.HTTPConnection("localhost", self.port)
        with self.open(origin) as web.sock:
            web.request("GET", path)
            return web.getresponse().status

    def find_protocol(self):
        self.is_tls = True
        try:
            self.open().close()
        except OSError:
            self.is_tls = False
        with suppress(*FAILURES):
            self.is_http = bool(self.get_status("this machine", "/"))
            self.upgrade(self.open()).close()
            self.is_websocket = True


class Visitor:
    """A client that notes each right that it proves to have."""

    def __init__(self, listener, origin, login, version):
        self.label = f"{login.label} over MQTT {5 if version == 5 else 3} from {origin} on {listener.port}"
        self.rights = set()
        self.seen = set()  # the payloads of the messages that it has got
        self._version = version
        self._buffer = b""
        self._line = None
        with suppress(*FAILURES):
            line = listener.open(origin, has_certificate=login.has_certificate)
            self._line = listener.upgrade(line) if listener.is_websocket else line
        fields = {"user_name": login.user_name, "password": login.password and login.password.encode()}
        client_id = re.sub(r"\W", "", self.label)
        if self._ask(wire.connect(client_id, version=version, **fields), "CONNACK"):
            self.rights.add("connect")

    def _ask(self, packet, answer):
        """Return True if the broker agrees."""
        with suppress(*FAILURES):
            if self._line is not None:
                is_socket = isinstance(self._line, socket.socket)
                (self._line.sendall if is_socket else self._line.send)(packet)
            while self._line is not None:
                if not (parts := wire.split(self._buffer)):
                    if not (data := self._line.recv(1 << 16 if is_socket else WAIT_SECONDS)):
                        break
                    self._buffer += data
                    continue
                reply = wire.parse(parts[0], self._version)
                self._buffer = parts[1]
                if reply.name == answer:
                    code = max([reply.reason_code or 0, *reply.reason_codes])
                    return code == 0 if answer == "CONNACK" else code < 0x80
                self._take(reply)
        self._line = None
        return False

    def _take(self, packet):
        if packet.name == "PUBLISH" and (packet.retain or packet.payload.startswith(b"from ")):
            self.rights.add(f"read {packet.topic_name}")
            self.seen.add(packet.payload.decode(errors="replace"))

    def subscribe(self, topic_filter):
        qos = int(topic_filter.startswith("$share/") and "/$queue/" in topic_filter)  # as a group requires
        if self._ask(wire.subscribe(1, (topic_filter, qos), version=self._version), "SUBACK"):
            self.rights.add(f"subscribe {topic_filter}")

    def publish(self, topic):
        """MQTT 3 acknowledges a refused message too, so only a reader can tell."""
        payload = f"from {self.label} to {topic}".encode()
        is_accepted = self._ask(wire.publish(topic, payload, qos=1, version=self._version), "PUBACK")
        if is_accepted and self._version == 5:
            self.rights.add(f"publish {topic}")

    def catch_up(self):
        self._ask(wire.pingreq(), "PINGRESP")


def admit(listener, logins):
    """Return the clients that get in."""
    visitors = {}
    for origin, login in itertools.product(ORIGINS, logins):
        for version in (5, 4):
            visitor = Visitor(listener, origin, login, version)
            if visitor.rights:
                visitors[visitor.label] = visitor
    return list(visitors.values())


def reconnect_often(listener):
    """Act as a device that connects for each reading."""
    for _ in range(RECONNECTIONS):
        with suppress(*FAILURES), listener.open(host_number=2) as line:
            line.sendall(wire.connect("sleeper", user_name="ann", password=PASSWORD.encode()))
            line.recv(1 << 16)
            line.sendall(wire.disconnect())
            line.recv(1)


def try_topics(program, visitors, topics):
    plain = [topic for topic in topics if not topic.startswith("$queue")]
    for visitor, topic_filter in itertools.product(visitors, ["#", *plain]):
        visitor.subscribe(topic_filter)
    for topic in plain:
        for visitor in visitors:
            visitor.publish(topic)
    program.wait_until_idle()
    for visitor in visitors:
        visitor.catch_up()
    seen = set().union(*(each.seen for each in visitors))
    for visitor in visitors:
        visitor.rights |= {f"publish {each}" for each in plain if f"from {visitor.label} to {each}" in seen}
    rights = {each.label: set(each.rights) for each in visitors}
    for visitor in visitors:  # any member may get a job, so what is read from here on does not count
        for topic_filter in SPECIAL_FILTERS:
            visitor.subscribe(topic_filter)
    for visitor in visitors:
        for topic in set(topics) - set(plain):
            visitor.publish(topic)
        rights[visitor.label] |= {each for each in visitor.rights if not each.startswith("read ")}
    return rights


def probe(folder, installation):
    """Return whether the installation starts, and the rights of each client."""
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(installation["files"]))) as tar:
        tar.extractall(folder, filter="fully_trusted")
    [home] = folder.iterdir()
    program = Program(home, installation["command"])
    addresses = program.wait_until_idle()
    service = ThreadingHTTPServer(("127.0.0.1", LOGIN_PORT), LoginService)
    threading.Thread(target=service.serve_forever, daemon=True).start()
    rights = defaultdict(set)
    visitors = []
    logins = list_logins(installation, home)
    for port, host in sorted(addresses.items()):
        listener = Listener(home, port, host)
        listener.find_protocol()
        if listener.is_http and not listener.is_websocket:
            for origin, path in itertools.product(ORIGINS, HTTP_PATHS):
                with suppress(*FAILURES):
                    if listener.get_status(origin, path) == 200:
                        rights[f"anonymous over HTTP from {origin} on {port}"].add(f"get {path}")
        else:
            visitors += admit(listener, logins)
            if LoginService.calls:
                reconnect_often(listener)
    users = list(dict.fromkeys(each.user_name for each in logins[2:] if each.user_name))
    rights |= try_topics(program, visitors, list_topics(installation["text"], users[:3]))
    has_started = bool(addresses) and program.wait(os.WNOHANG) is None
    return {
        "has_started": has_started,
        "calls": LoginService.calls,
        "rights": {label: sorted(each) for label, each in rights.items()},
        "notes": [] if has_started else program.output.strip().splitlines()[-1:],
    }
