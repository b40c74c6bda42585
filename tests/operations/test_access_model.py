"""Whatever an operator does, paho-mqtt clients can log in, read and write exactly as a simple model says."""

import contextlib
import copy
import io
import itertools
import socket
import ssl
import time
from unittest import mock
from urllib.parse import urlsplit

import jwt
import pytest
import trustme
from hypothesis import Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from paho.mqtt import client as mqtt

from broker import AlreadyExists, BackgroundBroker, NotFound
from broker.auth.hashes import hash_pbkdf2
from broker.cli.main import main
from tests.support.effort import case
from tests.support.states import States

NAMES = ("ann", "bob")
PASSWORDS = ("one", "two")
TOPICS = ("plant/locks", "notes")
SECRET = "s" * 40
SETTINGS = """
listen = ["127.0.0.1:0"]
store.path = "broker.db"
http.socket = "broker.sock"
acl.file = "rules"
auth.password_file = "passwords"
auth.failure_delay = 0
"""
EXTRA_SETTINGS = {
    "password": "",
    "token": f'auth.jwt.secret = "{SECRET}"',
    "certificate": """
        [[listeners]]
        address = "tls://127.0.0.1:0"
        [listeners.tls]
        certificate = "server.pem"
        client_ca = "ca.pem"
        client_certificates = "required"
        user_name = "common_name"
    """,
}

# What a step can do to a login. The first four happen to a client that was connected before the step.
LOSES_READ = "loses a right to read"
LOSES_WRITE = "loses a right to write"
GAINS = "gains a right"
DISCONNECTED = "is disconnected"
ADMITTED = "can log in now"
REFUSED = "can no longer log in"
STAYS_REMOVED = "was removed, which the store does not know"
STAYS_ADDED = "was added again, which the store does not know"

# A few random steps seldom take a right away. Each row has a step, its arguments, and the states to meet.
DENY_ANN = {"ann": ("two", ["deny plant/locks"])}
TOUR = [
    ("edit_by_hand", ("ann", "one", ["read notes"], False), [LOSES_WRITE, GAINS]),
    ("edit_by_hand", ("ann", "one", ["deny plant/locks"], False), [LOSES_READ, LOSES_WRITE]),
    ("set_rules", ("ann", ["read notes", "write notes"], False), [GAINS]),
    ("set_rules", ("ann", [], True), [LOSES_READ, LOSES_WRITE]),
    ("import_users", (DENY_ANN, (), ""), []),
    ("import_users", (DENY_ANN, ("--update", "--check"), ""), []),
    ("import_users", (DENY_ANN, ("--update",), "a:b,one,,,"), []),
    ("import_users", (DENY_ANN, ("--update",), ""), [LOSES_READ, LOSES_WRITE]),
    ("add_user", ("bob", "two", ["read notes"], True), [ADMITTED]),
    ("set_password", ("bob", "one", False), [DISCONNECTED, ADMITTED]),
    ("reload", (True,), []),
    ("ban", ("bob", True), [DISCONNECTED]),
    ("back_up", (), []),
    ("delete_user", ("ann", False), [DISCONNECTED]),
    ("restart", (), []),
    ("unban", ("bob", False), [ADMITTED]),
    ("restore", (), [ADMITTED, REFUSED]),
    ("delete_user", ("ann", True), [DISCONNECTED]),
    ("add_user", ("ann", "two", [], False), [ADMITTED]),
    ("edit_by_hand", ("ann", None, [], False), [DISCONNECTED]),
    ("import_users", (DENY_ANN, (), ""), [ADMITTED]),
    ("copy_store", (), []),
    ("delete_user", ("ann", True), [DISCONNECTED]),
    ("copy_store", (), []),
    ("restore_store", (0,), [STAYS_REMOVED]),
    ("lose_store", (), [STAYS_REMOVED, ADMITTED]),
    ("add_user", ("ann", "one", ["read notes"], False), [ADMITTED]),
    ("restore_store", (1,), [STAYS_ADDED, REFUSED]),
    ("import_users", (DENY_ANN, ("--replace-rules",), ""), [LOSES_READ]),
    ("import_users", (DENY_ANN, ("--replace-passwords",), ""), [DISCONNECTED, ADMITTED]),
]

names = st.sampled_from(NAMES)
passwords = st.sampled_from(PASSWORDS)
rule_sets = st.sets(st.sampled_from(["deny plant/locks", "read notes", "write notes"])).map(sorted)


class Model:
    """The only pattern is `readwrite plant/#`."""

    def __init__(self, has_other_login):
        self.has_other_login = has_other_login
        self.passwords = {"ann": "one"}
        self.rules = {name: {"deny plant/locks", "write notes"} for name in NAMES}
        self.bans = set()  # those of the operator, which only the store has
        self.removed = set()

    def add(self, name, password, rules):
        self.passwords[name] = password
        self.rules[name] |= set(rules)
        self.readmit(name)

    def import_users(self, rows, flags):
        for name, (password, rules) in rows.items():
            if "--replace-rules" in flags:
                self.rules[name] &= {"deny plant/locks"}
            if {"--update", "--replace-rules"} & set(flags) or name not in self.passwords:
                self.rules[name] |= set(rules)
            if "--replace-passwords" in flags or name not in self.passwords:
                self.passwords[name] = password

    def set_rules(self, name, rules):
        self.rules[name] = set(rules)
        if self.rules[name] - {"deny plant/locks"}:
            self.readmit(name)

    def readmit(self, name):
        if name in self.removed - self.bans:
            self.removed.remove(name)

    def use_store_of(self, older):
        """Only the operator's bans go back, except where a later readmission has lifted them."""
        self.bans = older.bans - (older.removed - self.removed)

    def delete(self, name):
        self.passwords.pop(name, None)
        self.rules[name] &= {"deny plant/locks"} if self.has_other_login else set()
        if self.has_other_login:
            self.removed.add(name)

    def rights(self, name, credential):
        """Return the allowed actions, or None if the login is refused."""
        if name in self.bans | self.removed or (
            credential in PASSWORDS and credential != self.passwords.get(name)
        ):
            return None
        if "deny plant/locks" in self.rules[name]:
            return self.rules[name] - {"deny plant/locks"}
        return self.rules[name] | {"read plant/locks", "write plant/locks"}


class Device:
    def __init__(self, address, user_name=None, password=None, context=None):
        self.answers = []
        self.found = set()
        self.client = client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, protocol=mqtt.MQTTv5)
        client.on_connect = client.on_publish = client.on_unsubscribe = lambda *a: self.answers.append(a[3])
        client.on_message = lambda *args: self.found.add(f"read {args[2].topic}")
        client.username_pw_set(user_name, password)
        if context:
            client.tls_set_context(context)
        client.connect("127.0.0.1", urlsplit(address).port)
        client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.is_admitted = self.wait() == 0

    def wait(self):
        """Return the next Reason Code, or None if the connection has ended."""
        while not self.answers and self.client.socket() and self.client.loop(1) == 0:
            pass
        return self.answers.pop() if self.answers else None

    def rights(self):
        self.found = set()
        if not self.is_admitted:
            return None
        self.client.subscribe("#", options=mqtt.SubscribeOptions(noLocal=True))
        self.client.unsubscribe("#")
        if self.wait() is None:
            return None
        for topic in TOPICS:
            self.client.publish(topic, "x", qos=1)
            if not self.wait().is_failure:
                self.found.add(f"write {topic}")
        return self.found

    def close(self):
        self.client.disconnect()


def run_command(*arguments, typed=""):
    with mock.patch("sys.stdin", io.TextIOWrapper(io.BytesIO(typed.encode()))):
        return main([str(each) for each in arguments]) == 0


class Installation(RuleBasedStateMachine):
    def __init__(self, new_path, method, authority, contexts):
        super().__init__()
        self.new_path = new_path
        self.contexts = contexts
        self.credentials = PASSWORDS if method == "password" else (*PASSWORDS, method)
        self.model = Model(has_other_login=method != "password")
        self.backups = []
        self.store_copies = []
        self.devices = {}  # they stay connected during the next step
        self.rights = {}  # of each login, after the previous step
        self.hashes = {}  # of each user, after the previous step
        self.states = States()
        self.folder = new_path()
        self.folder.mkdir()
        (self.folder / "broker.toml").write_text(SETTINGS + EXTRA_SETTINGS[method])
        authority.cert_pem.write_to_path(self.folder / "ca.pem")
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(
            self.folder / "server.pem"
        )
        self.first_folder = self.folder
        self.write_files()
        self.start()
        self.retain_topics()

    def retain_topics(self):
        for topic in TOPICS:
            self.broker.publish(topic, "x", qos=1, retain=True)

    def write_files(self, unchanged_users=()):
        hashes = {name: hash_pbkdf2(text.encode()) for name, text in self.model.passwords.items()}
        hashes |= {name: self.hashes[name] for name in unchanged_users}  # a new hash disconnects the user
        users = (f"{name}:{text}\n" for name, text in hashes.items())
        (self.folder / "passwords").write_text("".join(users))
        lines = ["pattern readwrite plant/#"]
        for name, rules in self.model.rules.items():
            lines += [f"user {name}", *(f"topic {each}" for each in sorted(rules))]
        (self.folder / "rules").write_text("\n".join(lines))

    def start(self):
        # After a restore, the first folder is another installation, which must not seem to have this store.
        with contextlib.chdir(self.first_folder if (self.folder / "broker.db").exists() else self.folder):
            self.broker = BackgroundBroker(self.folder / "broker.toml")
            self.broker.start()

    def teardown(self):
        while self.devices:
            self.devices.popitem()[1].close()
        self.broker.stop()

    def change(self, uses_ctl, call, *words, typed=""):
        """Return True if the change reports success."""
        if uses_ctl:
            with contextlib.chdir(self.first_folder):
                return run_command("ctl", *words, "-c", self.folder / "broker.toml", typed=typed)
        with contextlib.suppress(AlreadyExists, NotFound):
            call()
            return True
        return False

    @rule(name=names, password=passwords, rules=rule_sets, uses_ctl=st.booleans())
    def add_user(self, name, password, rules, uses_ctl):
        words = ("user", "add", name, *as_flags(rules))
        is_done = self.change(
            uses_ctl, lambda: self.broker.add_user(name, password, rules), *words, typed=password
        )
        assert is_done == (name not in self.model.passwords)
        if is_done:
            self.model.add(name, password, rules)

    @rule(
        rows=st.dictionaries(names, st.tuples(passwords, rule_sets), min_size=1),
        flags=st.sampled_from(
            [(), ("--update",), ("--check",), ("--replace-rules",), ("--replace-passwords",)]
        ),
        bad_row=st.sampled_from(["", "", "a:b,one,,,", "cy,one,a/#/b,,"]),
    )
    def import_users(self, rows, flags, bad_row):
        lines = ["user,password,read,write,deny"]
        for name, (password, rules) in rows.items():
            cells = {"read": "", "write": "", "deny": ""} | dict(map(str.split, rules))
            lines.append(",".join([name, password, *cells.values()]))
        sheet = self.new_path()
        sheet.write_text("\n".join([*lines, bad_row]))
        assert self.change(True, None, "import-users", sheet, "--iterations=1", *flags) == (not bad_row)
        if not bad_row and "--check" not in flags:
            self.model.import_users(rows, flags)

    @rule(name=names, password=passwords, uses_ctl=st.booleans())
    def set_password(self, name, password, uses_ctl):
        words = ("user", "passwd", name)
        is_done = self.change(
            uses_ctl, lambda: self.broker.set_password(name, password), *words, typed=password
        )
        assert is_done == (name in self.model.passwords)
        if is_done:
            self.model.passwords[name] = password

    @rule(name=names, uses_ctl=st.booleans())
    def delete_user(self, name, uses_ctl):
        if self.change(uses_ctl, lambda: self.broker.delete_user(name), "user", "delete", name):
            self.model.delete(name)
        else:
            assert name not in self.model.passwords and not self.model.rules[name]

    @rule(name=names, rules=rule_sets, uses_ctl=st.booleans())
    def set_rules(self, name, rules, uses_ctl):
        flags = as_flags(rules) or ["--none"]
        assert self.change(uses_ctl, lambda: self.broker.set_rules(name, rules), "rules", name, *flags)
        self.model.set_rules(name, rules)

    @rule(name=names, uses_ctl=st.booleans())
    def ban(self, name, uses_ctl):
        assert self.change(uses_ctl, lambda: self.broker.ban(user_name=name), "ban", "--user", name)
        self.model.bans.add(name)

    @rule(name=names, uses_ctl=st.booleans())
    def unban(self, name, uses_ctl):
        is_done = self.change(uses_ctl, lambda: self.broker.unban(user_name=name), "unban", "--user", name)
        assert is_done == (name in self.model.bans | self.model.removed)
        self.model.bans.discard(name)
        self.model.readmit(name)

    @rule(name=names, password=st.none() | passwords, rules=rule_sets, restarts=st.booleans())
    def edit_by_hand(self, name, password, rules, restarts):
        before = dict(self.model.passwords)
        self.model.rules[name] = set(rules)
        self.model.passwords.pop(name, None)
        if password:
            self.model.passwords[name] = password
        self.write_files([user for user, text in self.model.passwords.items() if before.get(user) == text])
        self.restart() if restarts else self.reload(uses_ctl=False)

    @rule(uses_ctl=st.booleans())
    def reload(self, uses_ctl):
        assert self.change(uses_ctl, self.broker.reload, "reload")

    @rule()
    def restart(self):
        self.teardown()
        self.start()

    @rule()
    def back_up(self):
        archive = self.new_path()
        with contextlib.chdir(self.first_folder):
            assert run_command("backup", "-c", self.folder / "broker.toml", archive)
        self.backups.append((archive, copy.deepcopy(self.model)))

    @precondition(lambda self: self.backups)
    @rule()
    def restore(self):
        self.teardown()
        archive, self.model = self.backups.pop(0)
        self.folder = self.new_path()
        assert run_command("restore", archive, self.folder, "--all-users")
        self.store_copies = []  # they belong to the other installation
        self.start()

    @rule()
    def copy_store(self):
        path = self.new_path()
        assert run_command("store", "backup", self.folder / "broker.db", path)
        self.store_copies.append((path, copy.deepcopy(self.model)))

    @precondition(lambda self: self.store_copies)
    @rule(index=st.integers(0, 3))
    def restore_store(self, index):
        self.replace_store(*self.store_copies[index % len(self.store_copies)])

    @rule()
    def lose_store(self):
        self.replace_store(None, Model(self.model.has_other_login))
        self.retain_topics()

    def replace_store(self, source, older):
        self.teardown()
        for path in self.folder.glob("broker.db*"):
            path.unlink()
        if source:
            assert run_command("store", "backup", source, self.folder / "broker.db")
        self.states.meet(STAYS_REMOVED, older.passwords.keys() - self.model.passwords.keys())
        self.states.meet(STAYS_ADDED, self.model.passwords.keys() - older.passwords.keys())
        self.model.use_store_of(older)
        self.start()

    def connect(self, name, credential):
        if credential == "certificate":
            return Device(self.broker.addresses[1], context=self.contexts[name])
        if credential == "token":
            credential = jwt.encode({"sub": name, "exp": time.time() + 3600}, SECRET)
        return Device(self.broker.addresses[0], name, credential)

    @invariant()
    def clients_have_the_rights_of_the_model(self):
        hashes = dict(line.split(":", 1) for line in (self.folder / "passwords").read_text().splitlines())
        for login in itertools.product(NAMES, self.credentials):
            expected = self.model.rights(*login)
            before = self.rights.get(login)
            if earlier := self.devices.pop(login, None):
                if earlier.is_admitted:
                    found = earlier.rights()
                    has_new_hash = hashes.get(login[0]) != self.hashes.get(login[0])
                    assert found == expected or (found is None and has_new_hash), login
                    self.record_change(before, found)
                earlier.close()
            self.devices[login] = self.connect(*login)
            assert self.devices[login].rights() == expected, login
            self.states.meet(ADMITTED, before is None and expected is not None)
            self.states.meet(REFUSED, before is not None and expected is None)
            self.rights[login] = expected
        self.hashes = hashes

    def record_change(self, before, after):
        """Record what has happened to the rights of a connected client."""
        if after is None:
            self.states.meet(DISCONNECTED)
            return
        self.states.meet(GAINS, after - before)
        for right in before - after:
            self.states.meet(LOSES_READ if right.startswith("read") else LOSES_WRITE)

    def take_tour(self):
        try:
            self.clients_have_the_rights_of_the_model()
            for step, arguments, states in TOUR:
                print(step, arguments)  # shown after a failure
                self.states.clear()
                getattr(self, step)(*arguments)
                self.clients_have_the_rights_of_the_model()
                self.states.require(*states)
        finally:
            self.teardown()


def as_flags(rules):
    return [f"--{each.replace(' ', '=')}" for each in rules]


@pytest.fixture
def make_installation(method, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(hash_pbkdf2, "__defaults__", (101, *hash_pbkdf2.__defaults__[1:]))
    folder = tmp_path_factory.mktemp("access")
    paths = (folder / str(number) for number in itertools.count())
    authority = trustme.CA()
    contexts = {name: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) for name in NAMES}
    for name, context in contexts.items():
        authority.configure_trust(context)
        authority.issue_cert(name, common_name=name).configure_cert(context)

    @seed(len(method))
    def create():
        return Installation(lambda: next(paths), method, authority, contexts)

    return create


@pytest.mark.parametrize("method", EXTRA_SETTINGS)
def test_every_kind_of_change_reaches_connected_clients(make_installation):
    make_installation().take_tour()


@pytest.mark.parametrize("method", EXTRA_SETTINGS)
@pytest.mark.parametrize("examples", [case(4, quick=True), case(30, quick=False)])
def test_access_follows_the_model(make_installation, examples):
    options = settings(max_examples=examples, stateful_step_count=20, phases=[Phase.generate])
    run_state_machine_as_test(make_installation, settings=options)
