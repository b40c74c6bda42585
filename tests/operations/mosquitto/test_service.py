"""The commands of the migration guide, as root on Debian's layout. No systemd runs: see debian.py."""

import os
import re
import signal
import sqlite3
import subprocess
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.operations.mosquitto.debian import (
    ACCOUNT_ID,
    AS_MOSQUITTO,
    SETTINGS,
    UNIT_OF_2_1,
    WAIT_SECONDS,
    Debian,
)
from tests.project.manual import ROOT, blocks_under
from tests.support.certificates import Certificates
from tests.support.ports import free_port
from tests.support.tools import require, require_tool
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

GUIDE = ROOT / "docs/operations/migration.md"
[CHECK] = blocks_under(GUIDE, "Check your configuration", "sh")
TRY, END_TRIAL = blocks_under(GUIDE, "Try it beside mosquitto", "sh")
SWITCH, CTL = blocks_under(GUIDE, "Switch the service", "sh")
[GO_BACK] = blocks_under(GUIDE, "Roll back to mosquitto", "sh")
[HOOK] = blocks_under(GUIDE, "Add Python hooks and forwards", "python")
[EXTEND] = blocks_under(GUIDE, "Add Python hooks and forwards", "sh")
MAIN_FILE = "/etc/mosquitto/mosquitto.conf"
RELEASED_SWITCH = """\
ln -sf pybroker /opt/pybroker/bin/mosquitto
mkdir -p /etc/systemd/system/mosquitto.service.d
cat > /etc/systemd/system/mosquitto.service.d/pybroker.conf <<'END'
[Service]
ExecStart=
ExecStart=/opt/pybroker/bin/mosquitto -c /etc/mosquitto/mosquitto.conf
EnvironmentFile=-/etc/mosquitto/pybroker.env
TimeoutStartSec=10min
END
systemctl daemon-reload
systemctl restart mosquitto
"""  # the guide up to 0.13.0


class Site(Debian):
    """Has the users ann and bob, on TCP, TLS and a Unix socket."""

    def configure(self):
        self.port = free_port()
        self.tls_port = free_port()
        self.renew_certificate()
        self.run(
            "cd /etc/mosquitto; mosquitto_passwd -b -c passwd ann right; mosquitto_passwd -b passwd bob right"
            "; chown mosquitto passwd"
        )
        self.write(
            "/etc/mosquitto/conf.d/site.conf",
            f"password_file /etc/mosquitto/passwd\nlistener {self.port} 127.0.0.1\n"
            f"listener 0 /run/mosquitto/mqtt.sock\nlistener {self.tls_port} 127.0.0.1\n"
            "certfile /etc/mosquitto/server.pem\nkeyfile /etc/mosquitto/server.pem\n",
        )

    def renew_certificate(self):
        self.authority = Certificates.make(self.path("/etc/mosquitto")).ca

    def client(self, program, *flags, login="ann", port=None, **options):
        address = () if "--unix" in flags else ("-h", "127.0.0.1", "-p", str(port or self.port))
        command = [program, *address, "-u", login, "-P", "right", "-q", "1", *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, **options)

    def publish(self, topic_name, payload, *flags, **options):
        done = self.client("mosquitto_pub", "-V", "5", "-t", topic_name, "-m", payload, *flags, **options)
        return done.returncode == 0 and not done.stderr

    def receive(self, topic_filter, *flags, count=1, **options):
        done = self.client("mosquitto_sub", "-t", topic_filter, "-C", str(count), *flags, **options)
        return done.stdout.split()

    def log(self):
        return self.path("/var/log/mosquitto/mosquitto.log").read_text()

    def readings(self):
        url = f"file:{self.path('/var/lib/mosquitto/history.db')}?mode=ro"
        try:
            with closing(sqlite3.connect(url, uri=True)) as database:
                return database.execute("SELECT device, celsius FROM readings").fetchall()
        except sqlite3.OperationalError:  # the forward has not created it yet
            return []


@pytest.fixture
def debian():
    require(os.geteuid() == 0, "mosquitto, and run this test as root")
    with ExitStack() as cleanup:
        cleanup.callback(os.umask, os.umask(0o022))
        site = Site(Path(cleanup.enter_context(tempfile.TemporaryDirectory())), cleanup)
        site.configure()
        yield site


def check_reload(debian):
    assert debian.publish("t", "x", login="bob")
    debian.run("cd /etc/mosquitto; mosquitto_passwd -D passwd bob; chown mosquitto passwd")
    debian.renew_certificate()
    assert not debian.publish("t", "x", "--cafile", debian.authority, port=debian.tls_port)
    debian.service.send_signal(signal.SIGHUP)
    wait_until(lambda: re.search("reloaded passwords|reload failed", debian.log()))
    assert not debian.publish("t", "x", login="bob")
    assert debian.publish("t", "x", "--cafile", debian.authority, port=debian.tls_port)


def test_guide_moves_the_service_and_back(debian):
    bridge = f"connection up\naddress 127.0.0.1:{free_port()}\nlocal_clientid up\ntopic up out 1\n"
    debian.write("/etc/mosquitto/conf.d/bridge.conf", bridge, mode=0o600)
    session = ("-c", "-i", "device")
    debian.restart()
    assert debian.publish("lamp", "old", "-r")
    debian.client("mosquitto_sub", "-t", "jobs", "-E", *session, check=True)
    debian.service.send_signal(signal.SIGUSR1)
    wait_until(debian.path("/var/lib/mosquitto/mosquitto.db").exists)
    assert "would import" in debian.run(CHECK)

    port = free_port()
    trial = debian.start(debian.relocate(TRY.replace("2883", str(port))))
    assert debian.receive("lamp", port=port) == ["old"]
    trial.terminate()
    assert trial.wait(WAIT_SECONDS) == 0
    debian.run(END_TRIAL)
    assert os.listdir(debian.path("/var/lib/mosquitto")) == ["mosquitto.db"]
    assert debian.publish("lamp", "new", "-r")
    assert all(debian.publish("jobs", job) for job in "12345")

    debian.run(SWITCH)
    status = Path(f"/proc/{debian.service.pid}/status").read_text()
    assert "Name:\tmosquitto\n" in status and f"Uid:\t{ACCOUNT_ID}\t" in status
    assert debian.receive("$SYS/broker/version")[0] == "pybroker"
    assert debian.receive("lamp") == ["new"]
    assert debian.receive("jobs", *session, count=5) == list("12345")
    check_reload(debian)
    wait_until(lambda: "bridge.conf: cannot be read: Permission denied" in debian.log())
    debian.service.send_signal(signal.SIGUSR1)
    debian.service.send_signal(signal.SIGUSR2)
    debian.run(CTL)
    unix = ("--unix", debian.path("/run/mosquitto/mqtt.sock"))
    assert debian.publish("t", "x", *unix, user=ACCOUNT_ID + 1, group=ACCOUNT_ID)
    assert not debian.publish("t", "x", *unix, user=ACCOUNT_ID + 1, group=ACCOUNT_ID + 1)

    debian.write("/etc/mosquitto/mine.py", HOOK)
    debian.run(EXTEND)
    assert not debian.publish("sensors/attic", '{"temperature": 40}' + " " * 1024)
    assert debian.publish("sensors/cellar", '{"temperature": 11.5}')
    wait_until(debian.readings)
    assert debian.readings() == [("cellar", 11.5)]

    debian.run(GO_BACK)
    assert debian.receive("$SYS/broker/version")[0] == "mosquitto"
    assert debian.receive("lamp") == ["new"]
    assert not debian.publish("t", "x", login="bob")


def test_override_is_valid(debian):
    debian.path("/opt/pybroker/bin/python3").unlink()  # its target exists only in the mount namespace
    debian.write("/opt/pybroker/bin/python3", "", mode=0o755)
    debian.run(SWITCH.replace("systemctl", ":"))
    command = [require_tool("systemd-analyze", install="systemd"), "verify", "--man=no", debian.unit]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert done.returncode == 0 and debian.unit.name not in done.stderr, done.stderr
    assert "pybroker.conf" not in done.stderr, done.stderr
    debian.path("/opt/pybroker/sbin/mosquitto").unlink()  # only the override names it
    assert subprocess.run(command, capture_output=True, timeout=WAIT_SECONDS).returncode != 0


@pytest.mark.parametrize("switch", [SWITCH, RELEASED_SWITCH], ids=["current", "released"])
def test_unit_of_mosquitto_2_1(debian, switch):
    debian.unit.write_text(debian.unit.read_text() + UNIT_OF_2_1)
    debian.run(switch)
    assert debian.notifications.recv(100) == b"WATCHDOG=1"
    debian.notifications.close()
    check_reload(debian)
    debian.run(CTL)
    debian.write(MAIN_FILE, SETTINGS.replace("persistence true", "persistence false"))
    debian.restart()
    debian.run(f"{AS_MOSQUITTO} {CTL}")


def test_scripts_find_the_service_by_name(debian):
    debian.run(RELEASED_SWITCH)
    debian.run(SWITCH)
    for command in ("pidof mosquitto", "pgrep -x mosquitto"):
        assert str(debian.service.pid) in debian.run(f"{command} || true").split(), command
    assert "would listen" in debian.run(f"/opt/pybroker/bin/mosquitto check {MAIN_FILE}")


def test_reload_with_a_private_folder(debian):
    debian.path("/etc/mosquitto/conf.d").chmod(0o700)
    debian.run(SWITCH)
    check_reload(debian)


def test_ctl_without_persistence(debian):
    settings = SETTINGS.replace("persistence true", "persistence false")
    debian.write(MAIN_FILE, settings)
    debian.run(SWITCH)
    assert "cannot listen" not in debian.log()
    assert "restart" not in debian.run(f"pybroker ctl reload -c {MAIN_FILE}")
    debian.write(MAIN_FILE, settings + "misspelt true\n")
    debian.run(CTL)


@pytest.mark.parametrize("folder", ["/run/pybroker-mosquitto", "/var/lib/pybroker"])
def test_socket_leaves_the_state_folder_only_if_it_must(debian, folder):
    debian.path(folder).mkdir()
    os.chown(debian.path(folder), ACCOUNT_ID, 0)
    file = debian.write("/broker.toml", 'listen = 0\nuser = "mosquitto"\nstore.path = ":memory:"\n')
    debian.start(f"pybroker -c {file}")
    assert debian.path(f"{folder}/ctl").is_socket()
    debian.run(f"pybroker ctl clients -c {file}")


@pytest.mark.parametrize("user", ["mosquitto", "root"])
def test_ctl_reaches_each_daemon_without_a_store(debian, user):
    text = f'listen = 0\nuser = "{user}"\nstore.path = ":memory:"\nhttp.listen = "127.0.0.1:0"\n'
    files = [debian.write(f"/{name}.toml", text) for name in ("first", "second")]
    state = [f"export STATE_DIRECTORY={debian.path('/state')}"] * (user == "root")
    for file in files:
        debian.start(f"pybroker -c {file}", before=state)
    for number, file in enumerate(files):
        file.write_text(f"{text}limits.maximum_qos = {number}\n")
        assert "limits.maximum_qos" in debian.run("\n".join([*state, f"pybroker ctl reload -c {file}"]))
