"""Builds deploy/Dockerfile with buildah on a base from debootstrap, and runs it in a network of its own.

$IMAGE names an image to test instead. buildah's chroot isolation has no engine behind it, so the tests
read the entry point and the health check from the image and start those themselves.
"""

import json
import os
import shutil
import signal
import ssl
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.operations.mosquitto.support import WAIT
from tests.support.process import ROOT
from tests.support.tools import require, require_tool
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800), pytest.mark.xdist_group("image")]

ISOLATION = ("--isolation", "chroot")
LIMITS = ("--ulimit", "nofile=4096:4096", "--ulimit", "nproc=4096:4096")  # the defaults can exceed the host's
HOST = "192.0.2.1"  # exists only in the test's network, and makes its clients remote
LOGIN = ("-e", "PYBROKER_LOGIN_USER=ann", "-e", "PYBROKER_LOGIN_PASSWORD=right")
ANN = ("-u", "ann", "-P", "right")


def output(*command):
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


@pytest.fixture(scope="module")
def image(tmp_path_factory):
    require(os.geteuid() == 0, "buildah and debootstrap, and run this test as root")
    require_tool("buildah")
    if name := os.environ.get("IMAGE"):
        yield name
        return
    root = tmp_path_factory.mktemp("base")
    packages = "--include=python3,python3-venv,ca-certificates"
    output(require_tool("debootstrap"), "--variant=minbase", packages, "trixie", root)
    if authorities := ssl.get_default_verify_paths().cafile:  # pip may have to trust a proxy
        shutil.copy(authorities, root / "etc/ssl/certs/ca-certificates.crt")
    for file in list(root.rglob("*.pyc")):  # python:slim has none
        file.unlink()
    scratch = output("buildah", "from", "scratch")
    output("buildah", "add", scratch, root, "/")
    base = output("buildah", "commit", "-q", "--rm", scratch)
    shutil.rmtree(root)
    name = f"localhost/pybroker-test-{os.getpid()}"
    arguments = (
        "--build-arg",
        f"BASE={base}",
        "--build-arg",
        "PYBROKER_COMPILE=0",
        "-f",
        "deploy/Dockerfile",
    )
    output("buildah", "build", *ISOLATION, *LIMITS, "--format", "docker", *arguments, "-t", name, ".")
    yield name
    output("buildah", "rmi", name, base)


class Container:
    def __init__(self, name, network, folder):
        self.name = name
        self.folder = folder
        self.inside = ("ip", "netns", "exec", network)
        self.settings = json.loads(output("buildah", "inspect", name))["Docker"]["config"]
        for volume in ("data", "shm"):
            (folder / volume).mkdir()
            os.chown(folder / volume, 1883, 1883)
        (folder / "shm").chmod(0o1777)

    def command(self, flags, *arguments):
        # An engine gives each container its own /dev/shm, where buildah shows the host's.
        volumes = ("-v", f"{self.folder}/shm:/shm", "-e", "PYBROKER_ADDRESS_FILE=/shm/addresses")
        network = f"--net=/run/netns/{self.inside[-1]}"
        return [
            "nsenter",
            network,
            "buildah",
            "run",
            *ISOLATION,
            *volumes,
            *flags,
            self.name,
            "--",
            *arguments,
        ]

    def is_healthy(self):
        check = self.settings["Healthcheck"]["Test"][1:]
        return subprocess.run(self.command((), *check), capture_output=True, timeout=WAIT).returncode == 0

    @contextmanager
    def run(self, *flags, command=()):
        """Yield the daemon's process ID once it is healthy. It must then end cleanly at SIGTERM."""
        entry = (*self.settings["Entrypoint"], *(command or self.settings["Cmd"] or ()))
        command = self.command(flags, "sh", "-c", 'echo $$; exec "$@"', "sh", *entry)
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as process:
            pid = int(process.stdout.readline())
            try:
                wait_until(lambda: process.poll() is not None or self.is_healthy())
                yield pid
            finally:
                os.kill(pid, signal.SIGTERM)
            assert process.wait(WAIT) == 0

    def execute(self, flags, line):
        """Like `docker exec`, which skips the entry point. Return the output."""
        return output(*self.command(flags, "sh", "-c", line))

    def client(self, program, *flags):
        command = [*self.inside, program, "-h", HOST, "-t", "t", "-q", "1", *flags]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT)

    def admits(self, *flags):
        return self.client("mosquitto_pub", "-m", "kept", "-r", *flags).returncode == 0


@pytest.fixture
def container(image, tmp_path):
    network = f"pybroker-image-{os.getpid()}"
    name = output("buildah", "from", *LIMITS, "--pull-never", image)
    output("ip", "netns", "add", network)
    try:
        output("ip", "-n", network, "link", "set", "lo", "up")
        output("ip", "-n", network, "address", "add", HOST, "dev", "lo")
        yield Container(name, network, tmp_path)
    finally:
        output("ip", "netns", "delete", network)
        output("buildah", "rm", name)


def test_first_login_volume_user_and_health(container):
    assert not container.is_healthy()
    with container.run(*LOGIN) as pid:
        assert "Uid:\t1883\t1883" in Path(f"/proc/{pid}/status").read_text()
        assert container.admits(*ANN) and not container.admits()
        os.kill(pid, signal.SIGSTOP)
        is_healthy_while_frozen = container.is_healthy()
        os.kill(pid, signal.SIGCONT)
        assert not is_healthy_while_frozen
    assert not container.is_healthy()
    with container.run(*LOGIN[:2]):
        assert container.client("mosquitto_sub", "-C", "1", *ANN).stdout == "kept\n"


def test_health_check_is_light_and_the_released_one_works(container):
    python, *arguments = container.settings["Healthcheck"]["Test"][1:]
    with container.run():
        imports = container.execute((), f"{python} -v {' '.join(arguments)} 2>&1")
        container.execute((), "python3 -I -m broker.cli.health")
    assert "import 'socket'" in imports and "import 'broker'" not in imports
    assert "could not create" not in imports  # said of each module that has no .pyc file


def test_data_in_a_folder_of_the_host(container, tmp_path):
    # On /data itself, buildah would ignore the mount in favour of the image's volume.
    flags = ("-v", f"{tmp_path}/data:/state", "-e", "STATE_DIRECTORY=/state", *LOGIN)
    with container.run(*flags):
        assert container.admits(*ANN)
    assert [(tmp_path / "data" / name).stat().st_uid for name in ("broker.db", "passwords")] == [1883, 1883]
    with container.run(*flags):
        assert container.client("mosquitto_sub", "-C", "1", *ANN).stdout == "kept\n"


def test_strangers_are_refused_by_default(container):
    with container.run():
        assert "not authorised" in container.client("mosquitto_pub", "-n").stderr


def test_mounted_files_replace_the_defaults(container, tmp_path):
    users = tmp_path / "users"
    output("mosquitto_passwd", "-b", "-c", users, "ann", "right")
    os.chown(users, 1883, 1883)
    (tmp_path / "broker.toml").write_text('listen = ["0.0.0.0:2883"]\nauth.password_file = "users"\n')
    mounts = ("-v", f"{users}:/config/users:ro", "-v", f"{tmp_path}/broker.toml:/config/broker.toml:ro")
    with container.run(*mounts, "-e", "PYBROKER_CONFIG=/config/broker.toml") as pid:
        assert container.admits("-p", "2883", *ANN) and not container.admits(*ANN)
        output("mosquitto_passwd", "-b", users, "bob", "word")
        output(*container.command((), "kill", "-HUP", str(pid)))  # `docker exec` runs no shell
        wait_until(lambda: container.admits("-p", "2883", "-u", "bob", "-P", "word"))


def mount_mosquitto_files(folder, name, *lines):
    """Return the flags that mount a configuration of mosquitto with the user ann."""
    config = folder / "config"
    config.mkdir()
    output("mosquitto_passwd", "-b", "-c", config / "users", "ann", "right")
    os.chown(config / "users", 1883, 1883)
    (config / "users").chmod(0o644)
    (config / name).write_text(
        "\n".join(("listener 2883", "password_file mosquitto/config/users", *lines, ""))
    )
    return ("-v", f"{config}:/mosquitto/config:ro")


PERSISTENCE = (
    "persistence true",
    "persistence_location mosquitto/data/",
    "log_dest file /mosquitto/log/a.log",
)


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("mosquitto.conf", ()),
        ("other.conf", ("mosquitto", "-c", "mosquitto/config/other.conf")),
        ("other.conf", ("sh", "-c", "exec /usr/sbin/mosquitto -v -c /mosquitto/config/other.conf")),
    ],
)
def test_mosquitto_file_is_served(container, tmp_path, name, command):
    mounts = mount_mosquitto_files(tmp_path, name, "user mosquitto", *PERSISTENCE)
    with container.run(*mounts, command=command) as pid:
        assert container.admits("-p", "2883", *ANN) and not container.admits("-p", "2883")
        for finder in ("pidof", "pgrep -x"):
            assert str(pid) in container.execute(mounts, f"{finder} mosquitto || true").split()
        container.execute(mounts, "mosquitto_sub -p 2883 -u ann -P right -t '$SYS/#' -C 1 -W 20")
        assert "ann" in container.execute(mounts, "pybroker ctl users")
        container.execute(mounts, "pybroker check && pybroker backup /mosquitto/data/backup.tar.gz")
    container.execute(mounts, "test -s /mosquitto/data/pybroker.db && test -s /mosquitto/log/a.log")
    with container.run(*mounts, command=command):
        assert container.client("mosquitto_sub", "-p", "2883", "-C", "1", *ANN).stdout == "kept\n"


@pytest.mark.parametrize(
    ("user", "lines", "user_id"),
    [
        ("0:0", ("user mosquitto", *PERSISTENCE), 1883),
        ("0:0", PERSISTENCE, 1883),
        ("0:0", (), 1883),
        ("0:0", ("user root", *PERSISTENCE), 0),
        ("1000:1000", (), 1000),
    ],
)
def test_mosquitto_file_with_another_user(container, tmp_path, user, lines, user_id):
    flags = ("--user", user, *mount_mosquitto_files(tmp_path, "mosquitto.conf", *lines))
    if user_id == 1000:  # unlike an engine, buildah enters /data only after it has changed the user
        flags += ("--workingdir", "/")
    container.execute(("--user", "0:0"), "chown 0:0 /mosquitto/data /mosquitto/log")  # like new host folders
    with container.run(*flags) as pid:
        assert f"Uid:\t{user_id}\t{user_id}" in Path(f"/proc/{pid}/status").read_text()
        assert container.admits("-p", "2883", *ANN)
        assert "ann" in container.execute(flags, "pybroker ctl users")


def test_mosquitto_file_without_logins(container):
    with container.run(command=("mosquitto", "-c", "/mosquitto-no-auth.conf")):
        assert container.admits()
        assert container.execute((), "pybroker sub -t t -C 1") == "kept"


def test_own_settings_come_before_a_mosquitto_file(container, tmp_path):
    mounts = mount_mosquitto_files(tmp_path, "mosquitto.conf")
    container.execute(mounts, "echo 'listen = [\"*:3883\"]' > own.toml")
    for line in (
        "pybroker check -c own.toml",
        "pybroker check own.toml",
        "PYBROKER_CONFIG=own.toml pybroker check",
        "mv own.toml broker.toml && pybroker check",
    ):
        assert ":3883" in container.execute(mounts, f"{line} || true")


START_SCRIPT = """\
#!/bin/ash
set -eo pipefail
cd /mosquitto/config
[[ -e users ]] || mosquitto_passwd -b -c users ann right
mosquitto_ctrl dynsec init unused.json admin right
echo -e 'listener 2883\\npassword_file users' > made.conf
exec /docker-entrypoint.sh /usr/sbin/mosquitto -c made.conf
"""


@pytest.mark.parametrize("command", [("/start.sh",), ("ash", "/start.sh")])
def test_start_script_for_the_image_of_mosquitto(container, tmp_path, command):
    script = tmp_path / "start.sh"
    script.write_text(START_SCRIPT)
    script.chmod(0o755)
    with container.run("-v", f"{script}:/start.sh:ro", command=command):
        assert container.admits("-p", "2883", *ANN) and not container.admits("-p", "2883")
