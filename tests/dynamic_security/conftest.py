import pytest

from broker.config import load
from tests.bridge.conftest import site as site
from tests.dynamic_security.support import FILE, write_file
from tests.support.ports import free_port
from tests.system.end_to_end.conftest import certificates as certificates
from tests.system.end_to_end.conftest import loop_thread as loop_thread


@pytest.fixture(autouse=True)
def working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "state"))
    write_file(FILE)


@pytest.fixture
def port():
    return free_port()


@pytest.fixture
def serve(site, port):
    def start(*sets, hooks=(), path=None):
        sets = [f"dynamic_security.file={FILE}", "auth.failure_delay=0", *sets]
        return site.serve(load(path, {}, sets, [f"127.0.0.1:{port}"]), hooks)

    return start
