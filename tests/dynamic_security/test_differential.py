"""Sends the same random commands to mosquitto's plugin and to pybroker, and compares answers and decisions.

Debian has mosquitto 2.0, and pybroker follows 2.1. `as_in_2_0` and `Script` hold their differences.
For 2.1, set MOSQUITTO and MOSQUITTO_PLUGIN; nothing is left out then.
"""

import json
import random
import shutil
from pathlib import Path

import pytest

from broker.dynamic_security.commands import COMMANDS
from broker.packet.packets import Publish, Unsubscribe
from tests.dynamic_security.support import FILE, PASSWORD, Admin, connect, find_plugin, role, user, write_file
from tests.operations.mosquitto.support import mosquitto, write_config
from tests.support.effort import case
from tests.support.ports import free_port

USERS = ("ann", "bob", "Zoë")
TOPICS = ("a", "a/b", "a/b/c", "b/ann", "b/one")
FILTERS = (*TOPICS, "#", "a/#", "a/+", "+/b", "b/+")
ACL_TYPES = ("publishClientSend", "publishClientReceive", "subscribeLiteral", "subscribePattern")
ACL_TYPES += ("unsubscribeLiteral", "unsubscribePattern")
ACTIONS = ("publishClientSend", "publishClientReceive", "subscribe", "unsubscribe")


def as_in_2_0(value):
    """Remove the members that mosquitto 2.1 has added."""
    if isinstance(value, dict):
        return {
            key: as_in_2_0(each)
            for key, each in value.items()
            if key not in ("connections", "allowwildcardsubs")
        }
    return list(map(as_in_2_0, value)) if isinstance(value, list) else value


class Script:
    """Makes random commands. For mosquitto 2.0, it avoids whatever 2.1 has changed."""

    def __init__(self, seed, is_old):
        self.random = random.Random(seed)
        self.is_old = is_old
        self.names = [name for name in COMMANDS if not (is_old and name == "getDetails")]
        self.names += [name for name in self.names if name.startswith(("create", "add"))] * 2
        self.patterns = FILTERS if is_old else (*FILTERS, "b/%u", "+/%c", "%u/#", "$SYS/#", "$share/+/a/#")
        self.filters = FILTERS if is_old else (*FILTERS, "$SYS/none", "$share/g/a/b", "ann/#")

    def _priority(self):
        return self.random.choice([{}, {"priority": self.random.randint(-2, 3)}])

    def _name(self, key):
        return {
            key: self.random.choice(
                USERS if key == "username" else (f"{key[0]}1", f"{key[0]}2", f"{key[0]}3")
            )
        }

    def _links(self, key):
        return [self._name(key) | self._priority() for _ in range(self.random.randint(0, 2))]

    def _acl(self):
        choice = self.random.choice
        acl = {
            "acltype": choice(ACL_TYPES),
            "topic": choice(self.patterns),
            "allow": choice([True, True, False]),
        }
        return acl | self._priority()

    def command(self, existing):
        choice = self.random.choice
        name = choice(self.names)
        command = {
            **self._name("username"),
            **self._name("groupname"),
            **self._name("rolename"),
            **self._acl(),
        }
        optional = {
            "correlationData": "data",
            "textname": choice(["", "Küche"]),
            "textDescription": "text",
            "clientid": choice(["", "", "one"]),
            "verbose": True,
            "count": self.random.randint(-1, 2),
            "offset": self.random.randint(0, 2),
            "roles": self._links("rolename"),
            "groups": self._links("groupname"),
            "clients": self._links("username"),
        }
        command |= {key: value for key, value in optional.items() if self.random.random() < 0.4}
        command["password"] = choice([PASSWORD] * 5 + ["other"])
        command["acls"] = [self._acl() for _ in range(self.random.randint(0, 6))]
        if name == "setDefaultACLAccess":
            command["acls"] = [{"acltype": choice(ACTIONS), "allow": choice([True, False])}]
        if not self.is_old:
            command["allowwildcardsubs"] = choice([True] * 4 + [False])
            if self.random.random() < 0.1:
                command[choice(list(command))] = choice([None, 7, "", [7], "a\x01", "a/#/b"])
        if name in ("createClient", "createGroup", "modifyGroup"):
            # The plugin does not link these roles back, and crashes or keeps a role that has been deleted.
            command.pop("roles", None)
        if self.is_old:  # it keeps duplicate ACLs, and applies a part of a command that it refuses
            command["acls"] = list(
                {(acl["acltype"], acl.get("topic")): acl for acl in command["acls"]}.values()
            )
            for key, links in (("rolename", "roles"), ("groupname", "groups"), ("username", "clients")):
                if name.startswith("modify") and links in command:
                    command[links] = [each for each in command[links] if each[key] in existing]
        if self.is_old and name in ("setAnonymousGroup", "deleteGroup"):  # deleting that group crashes it
            command["groupname"] = choice(["g2", "g3"]) if name == "deleteGroup" else "g1"
        if name == "createClient" and isinstance(command.get("groups"), list):
            del command["groups"][1:]  # after an error, the plugin leaves the client in the earlier groups
        return {"command": name, **command}


def observe_decisions(port, filters):
    seen = {}
    for name in (*USERS, None):
        with connect(port, name, "one") as client, connect(port, "root") as root:
            seen[name] = [client.connack.reason_code]
            if client.connack.reason_code:
                continue
            seen[name] += [client.publish(topic_name) == 0x87 for topic_name in TOPICS]
            seen[name] += [client.subscribe(topic_filter, 0) for topic_filter in filters]
            for topic_name in TOPICS:
                root.publish(topic_name)
            client.send(Unsubscribe(1, ["last"]))
            received = set()
            while isinstance(packet := client.read(), Publish):
                received.add(packet.topic_name)
            seen[name] += [sorted(received)]
            seen[name] += [client.ask(Unsubscribe(1, [each])).reason_codes for each in filters]
    return seen


@pytest.mark.parametrize("seed", [case(seed, quick=seed < 2) for seed in range(12)])
def test_answers_and_decisions_are_those_of_the_plugin(serve, port, tmp_path, seed):
    write_file(FILE, [user("root", "root")], [role("root", ("publishClientSend", "#"))])
    shutil.copy(FILE, "theirs.json")
    their_port = free_port()
    lines = (f"listener {their_port} 127.0.0.1", "allow_anonymous true", "set_tcp_nodelay true")
    write_config(tmp_path, *lines, f"plugin {find_plugin()}", "plugin_opt_config_file theirs.json")
    serve("auth.anonymous=loopback")
    everything = [{"command": name, "verbose": True} for name in ("listClients", "listGroups", "listRoles")]
    everything += [{"command": "getDefaultACLAccess"}, {"command": "getAnonymousGroup"}]
    with mosquitto(tmp_path), Admin(their_port) as theirs, Admin(port) as ours:
        is_old = "error" in theirs.run({"command": "getDetails"})[0]
        adapt = as_in_2_0 if is_old else lambda value: value
        script = Script(seed, is_old)
        existing = ()
        for step in range(300):
            command = script.command(existing)
            answers = adapt(ours.run(command, *everything)), theirs.run(command, *everything)
            assert answers[0] == answers[1], json.dumps(command)
            lists = zip(
                answers[0][1:],
                ("clients", "groups", "roles"),
                ("username", "groupname", "rolename"),
                strict=False,
            )
            existing = {entry[key] for answer, name, key in lists for entry in answer["data"][name]}
            if step % 15 == 14:
                assert observe_decisions(port, script.filters) == observe_decisions(
                    their_port, script.filters
                )
        expected = theirs.run(*everything)
    shutil.copy(FILE, "theirs.json")
    with mosquitto(tmp_path), Admin(their_port) as theirs:
        assert theirs.run(*everything) == expected
        assert observe_decisions(their_port, script.filters) == observe_decisions(port, script.filters)
    assert json.loads(Path(FILE).read_text())["changeIndex"] > 50
