"""Files and clients for the tests of dynamic security."""

import json
import os
from glob import glob
from pathlib import Path

from broker.packet.packets import Publish
from tests.operations.mosquitto.support import Wire
from tests.support.tools import require

FILE = "security.json"
COMMANDS = "$CONTROL/dynamic-security/v1"
RESPONSES = f"{COMMANDS}/response"
PASSWORD = "tulip"
HASH = {
    "iterations": 101,
    "salt": "MDEyMzQ1Njc4OWFi",
    "password": "pLrF1x/AfB/ygH5Dno7SlNf1cBp6dE68jKp4JVXsUKszG3deyuzyFqQ3+5AyNWC6SWcEty2AS6T3UlvZ/GS0gg==",
}
USUAL_DEFAULTS = {
    "publishClientSend": False,
    "publishClientReceive": True,
    "subscribe": False,
    "unsubscribe": True,
}


def find_plugin():
    """Return the plugin of Debian's mosquitto. $MOSQUITTO_PLUGIN names that of another build."""
    roots = ("/usr/lib", Path(__file__).parents[2] / "build/servers/files/usr/lib")
    found = [path for root in roots for path in glob(f"{root}/*/mosquitto_dynamic_security.so")]
    path = os.environ.get("MOSQUITTO_PLUGIN") or next(iter(found), None)
    require(path, "mosquitto")
    return path


def role(name, *acls, **members):
    """Each ACL is a type and a topic, and then optionally `allow` and a priority."""
    keys = ("acltype", "topic", "allow", "priority")
    return {
        "rolename": name,
        "acls": [{"allow": True} | dict(zip(keys, acl, strict=False)) for acl in acls],
        **members,
    }


def user(name, *roles, **members):
    return {"username": name, **HASH, "roles": [{"rolename": each} for each in roles], **members}


def write_file(path, clients=(), roles=(), defaults=USUAL_DEFAULTS, **members):
    """The file also has the user `admin`."""
    kinds = ("publishClientSend", "publishClientReceive", "subscribePattern")
    admin = role("admin", *((kind, "$CONTROL/dynamic-security/#") for kind in kinds))
    lists = {"clients": [user("admin", "admin"), *clients], "roles": [admin, *roles]}
    Path(path).write_text(json.dumps({"defaultACLAccess": defaults, **lists, **members}))


def connect(port, user_name, client_id="", password=PASSWORD, **options):
    login = {} if user_name is None else {"user_name": user_name, "password": password.encode()}
    return Wire(port, client_id, **login, **options)


def is_admitted(port, user_name, client_id="", password=PASSWORD):
    with connect(port, user_name, client_id, password) as client:
        return client.connack.reason_code == 0


class Admin(Wire):
    def __init__(self, port):
        super().__init__(port, user_name="admin", password=PASSWORD.encode())
        assert self.subscribe(RESPONSES, 0) == 0

    def send_payload(self, payload):
        return json.loads(self.ask(Publish(COMMANDS, payload)).payload)["responses"]

    def run(self, *commands):
        return self.send_payload(json.dumps({"commands": commands}).encode())

    def change(self, command, **members):
        assert self.run({"command": command, **members}) == [{"command": command}]

    def get(self, command, **members):
        return self.run({"command": command, **members})[0]["data"]
