"""A PostgreSQL server of the test's own, on loopback."""

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.tools import require_tool

UNPACKED = Path(__file__).parents[2] / "build/postgresql/bin/initdb"
POSTGIS = Path(__file__).parents[2] / "build/postgis/bin/initdb"


class PostgreSql:
    is_sqlite = False

    def __init__(self, folder, initdb=None):
        initdb = initdb or require_tool(str(UNPACKED), "initdb", install="PostgreSQL, with tests/install.sh")
        self._programs = Path(initdb).resolve().parent
        self._folder = folder
        self._user = "nobody" if os.geteuid() == 0 else None  # the server refuses to run as root
        self.port = free_port()
        self.url = f"postgresql://test@127.0.0.1:{self.port}/postgres"
        self.environ = {
            "PGHOST": "127.0.0.1",
            "PGPORT": str(self.port),
            "PGUSER": "test",
            "PGDATABASE": "postgres",
        }
        if self._user:
            shutil.chown(folder, self._user)
        self._run("initdb", "--no-sync", "--auth=trust", "--username=test", "--encoding=UTF8", "--no-locale")

    def _run(self, program, *arguments):
        command = [self._programs / program, "-D", "data", *arguments]
        subprocess.run(command, cwd=self._folder, user=self._user, check=True, stdout=subprocess.DEVNULL)

    def start(self):
        self._run("pg_ctl", "start", "-l", "log.txt", "-o", f"-F -h 127.0.0.1 -p {self.port} -k ''")

    def require_passwords(self):
        """Only the user `test` may then log in without one."""
        rules = "host all test 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n"
        Path(self._folder, "data/pg_hba.conf").write_text(rules)
        self.stop()
        self.start()

    def use_tls(self, certificate, key):
        """Restart with these files."""
        for source, name in ((certificate, "server.crt"), (key, "server.key")):
            copy = Path(shutil.copy(source, Path(self._folder, "data", name)))
            copy.chmod(0o600)
            if self._user:
                shutil.chown(copy, self._user)
        self.query("ALTER SYSTEM SET ssl = on", autocommit=True)
        self.stop()
        self.start()

    @contextlib.contextmanager
    def frozen(self):
        """The server keeps its connections open, but answers nothing."""
        pids = [
            pid for (pid,) in self.query("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
        ]
        pids.append(int(Path(self._folder, "data/postmaster.pid").read_text().split()[0]))

        def send(number):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)

        send(signal.SIGSTOP)
        try:
            yield
        finally:
            send(signal.SIGCONT)

    def follow(self, primary):
        """Restart as a standby of *primary*."""
        self.stop()
        shutil.rmtree(Path(self._folder, "data"))
        self._run("pg_basebackup", "-d", primary.url, "-R", "--no-sync", "--checkpoint=fast")
        self.start()

    def set_next_transaction(self, number):
        """Restart as if all transaction IDs below *number* had been used."""
        self.stop()
        segment = Path(self._folder, f"data/pg_xact/{number >> 20:04X}")
        segment.write_bytes(bytes(1 << 18))
        if self._user:
            shutil.chown(segment, self._user)
        self._run("pg_resetwal", "-x", str(number))
        self.start()

    def promote(self):
        self._run("pg_ctl", "promote")

    def stop(self):
        if Path(self._folder, "data/postmaster.pid").exists():
            self._run("pg_ctl", "stop", "-m", "fast")

    def kill(self):
        self._run("pg_ctl", "stop", "-m", "immediate")

    def query(self, sql, autocommit=False):
        import psycopg

        with psycopg.connect(self.url, autocommit=autocommit) as connection:
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []


@contextlib.contextmanager
def run_postgresql(initdb=None):
    with tempfile.TemporaryDirectory() as folder:
        server = PostgreSql(folder, initdb)
        try:
            server.start()
            yield server
        finally:
            server.stop()


@pytest.fixture(scope="session")
def postgresql_server():
    with run_postgresql() as server:
        server.require_passwords()
        yield server


@pytest.fixture
def postgresql(postgresql_server):
    postgresql_server.query("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
    return postgresql_server


@pytest.fixture
def postgis():
    with run_postgresql(
        require_tool(str(POSTGIS), install="PostGIS, with tests/install.sh --full")
    ) as server:
        yield server
