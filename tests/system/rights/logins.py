"""Each way to log in, with the manual's steps to narrow a user's rights and to remove the user."""

import asyncio
import json
import sqlite3
import ssl
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import trustme
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker import AuthStep, LoginHook, Permissions
from broker.auth.hashes import hash_pbkdf2
from broker.topic.match import match
from tests.auth.support import finish_rechecks, write_users
from tests.auth.tokens import SECRET, token
from tests.dynamic_security.support import Admin, role, write_file
from tests.support.made import hook

USER = "ann"
AREA_FILTERS = ("{}/#", "$queue/{}", "$channels/register/{}")


class Login:
    """The user may read and write the topics of `areas`. With *has_file*, an ACL file says so."""

    password = "ann-secret"
    tls = None
    properties = ()  # of CONNECT

    def __init__(self, *, has_file):
        self.has_file = has_file
        self.areas = ["own", "spare", "always"]
        self.exists = True
        self.hooks = []
        self.settings = {"auth.failure_delay": 0} | ({"acl.file": "rules.acl"} if has_file else {})
        self._write_rules()

    async def set_up(self, cleanup):
        pass

    def attach(self, broker):
        pass

    @property
    def filters(self):
        return [each.format(area) for area in self.areas for each in AREA_FILTERS]

    @property
    def claims(self):
        return {} if self.has_file else {"acl": {"all": self.filters}}

    def decide(self, user_name, password):
        is_known = self.exists and (user_name, password) == (USER, self.password.encode())
        return is_known and (self.has_file or Permissions(publish=self.filters, subscribe=self.filters))

    def _write_rules(self):
        Path("rules.acl").write_text(f"user {USER}\n" + "".join(f"topic {each}\n" for each in self.filters))

    async def apply_rights(self, brokers):
        if not self.has_file:
            await brokers[0].disconnect_user(USER)
            return
        self._write_rules()
        for broker in brokers:
            await broker.reload()

    async def remove_user(self, brokers):
        self.exists = False
        await brokers[0].disconnect_user(USER, delete_sessions=True)


class PasswordFile(Login):
    async def set_up(self, cleanup):
        write_users(USER, "bob")
        self.settings["auth.password_file"] = "passwords"

    async def remove_user(self, brokers):
        write_users("bob")
        for broker in brokers:
            await broker.reload()


class IssuedLogin(Login):
    """The user keeps valid credentials, so only a ban removes the user."""

    async def remove_user(self, brokers):
        await brokers[0].ban(user_name=USER)


class Certificate(IssuedLogin):
    async def set_up(self, cleanup):
        authority = trustme.CA()
        authority.cert_pem.write_to_path("ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path("server.pem")
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        authority.configure_trust(self.tls)
        authority.issue_cert("device.example", common_name=USER).configure_cert(self.tls)
        self.settings |= {"tls.certificate": "server.pem", "tls.client_ca": "ca.pem"}
        self.settings |= {"tls.client_certificates": "required", "tls.user_name": "common_name"}


class Token(IssuedLogin):
    async def set_up(self, cleanup):
        self.settings |= {"auth.jwt.secret": SECRET, "auth.jwt.audience": "mqtt", "auth.jwt.issuer": "us"}

    @property
    def password(self):
        return token(sub=USER, **self.claims)


class Callback(Login):
    async def set_up(self, cleanup):
        async def answer(request):
            body = json.loads(await request.read())
            is_known = self.decide(body["username"], body["password"].encode())
            return web.json_response({"result": "allow" if is_known else "deny", **self.claims})

        server = await cleanup.enter_async_context(RawTestServer(answer, host="127.0.0.1"))
        self.settings |= {"auth.http.url": str(server.make_url("/")), "auth.http.cache_time": 0}


class Sql(Login):
    """A reload begins the rechecks, which disconnect nobody for changed rules."""

    async def set_up(self, cleanup):
        self._write_tables()
        self.settings["auth.sql.url"] = "sqlite:///users.db"
        self.settings["auth.sql.user_query"] = "SELECT hash FROM users WHERE name = $1"
        if not self.has_file:
            self.settings["auth.sql.acl_query"] = "SELECT topic FROM grants"

    def _write_tables(self):
        users = [(USER, hash_pbkdf2(self.password.encode(), 1, b"salt"))] * self.exists
        with closing(sqlite3.connect("users.db")) as connection, connection:
            connection.executescript("DROP TABLE IF EXISTS users; DROP TABLE IF EXISTS grants")
            connection.executescript("CREATE TABLE users (name, hash); CREATE TABLE grants (topic)")
            connection.executemany("INSERT INTO users VALUES (?, ?)", users)
            connection.executemany("INSERT INTO grants VALUES (?)", [(each,) for each in self.filters])

    async def apply_rights(self, brokers):
        self._write_tables()
        self._write_rules()
        for broker in brokers:
            await broker.reload()
            await finish_rechecks(broker)

    async def remove_user(self, brokers):
        self.exists = False
        await self.apply_rights(brokers)


class Function(Login):
    def attach(self, broker):
        broker.login(lambda user_name, password: self.decide(user_name, password.encode()))


class Authenticate(Login):
    async def set_up(self, cleanup):
        decide = self.decide

        class Users(LoginHook):
            def authenticate(self, client, packet):
                return decide(client.user_name, packet.password)

        self.hooks = [Users()]


class OnConnect(Login):
    async def set_up(self, cleanup):
        self.hooks = [hook(on_connect=lambda client, packet: self.decide(client.user_name, packet.password))]


class RuleHooks(Login):
    async def set_up(self, cleanup):
        def allows(*arguments):
            return any(match(each, arguments[-1]) for each in self.filters)

        def admits(client, packet):
            return bool(self.decide(client.user_name, packet.password))

        self.hooks = [hook(on_connect=admits, may_publish=allows, user_may_receive=allows)]

    async def apply_rights(self, brokers):
        for broker in brokers:
            broker.ask_again()


class Enhanced(Login):
    """Only MQTT has enhanced authentication."""

    properties = (("authentication_method", "plain"), ("authentication_data", b"ann-secret"))

    async def set_up(self, cleanup):
        def on_auth(client, method, data):
            return self.decide(client.user_name, data) and AuthStep(done=True)

        self.hooks = [hook(on_auth=on_auth)]


class DynamicSecurity(Login):
    """Commands change the rights. As with an ACL file, subscribing is free, and receiving is guarded."""

    async def set_up(self, cleanup):
        self.settings["dynamic_security.file"] = "security.json"
        own = {"username": USER, "encoded_password": hash_pbkdf2(self.password.encode(), 1)}
        defaults = {"subscribe": True, "unsubscribe": True}
        write_file("security.json", [own | {"roles": [{"rolename": "own"}]}], [self._role], defaults)

    @property
    def _role(self):
        kinds = ("publishClientSend", "publishClientReceive")
        return role("own", *((kind, each) for kind in kinds for each in self.filters))

    async def _run(self, brokers, **command):
        def run():
            with Admin(urlsplit(brokers[0].addresses[0]).port) as admin:
                admin.change(**command)

        await asyncio.to_thread(run)
        await brokers[0].reload()  # returns after the disconnections

    async def apply_rights(self, brokers):
        await self._run(brokers, command="modifyRole", **self._role)

    async def remove_user(self, brokers):
        await self._run(brokers, command="deleteClient", username=USER)


WITH_OWN_RULES = [Token, Callback, Function, Authenticate, OnConnect, Sql]
LOGINS = [(kind, True) for kind in (PasswordFile, Certificate, Enhanced, *WITH_OWN_RULES)]
LOGINS += [(kind, False) for kind in (RuleHooks, *WITH_OWN_RULES)]
WITHOUT_CLUSTER = [(DynamicSecurity, False)]
