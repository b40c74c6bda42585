"""What a worker promises on the system's mosquitto, and on the newer one from conda-forge."""

import asyncio
import getpass
import json
import re
import subprocess
import tempfile
import types
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import pytest
from pydantic import BeforeValidator

from broker import Message, RemoteBroker
from broker.app import schedule
from broker.runtime.backoff import Backoff
from tests.support.mosquitto import stop_mosquitto
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.releases import ROOT
from tests.support.tools import require, require_tool
from tests.support.waiting import until

NEWER = str(ROOT / "build/mosquitto/sbin/mosquitto")


class Mosquitto:
    def __init__(self, program, folder):
        self.program = program
        self._folder = folder
        self._port = free_port()
        self.url = f"tcp://127.0.0.1:{self._port}"
        self._process = None

    def restart(self, *settings):
        self.stop()
        lines = [f"listener {self._port} 127.0.0.1", f"user {getpass.getuser()}", "allow_anonymous true"]
        (self._folder / "conf").write_text("\n".join([*lines, "persistence true", *settings, ""]))
        self._process = subprocess.Popen([self.program, "-c", "conf"], cwd=self._folder)

    def stop(self):
        if self._process is not None:
            stop_mosquitto(self._process)

    def worker(self, seen, annotation=int):
        async def save(value: annotation):
            seen.append(value)

        remote = RemoteBroker(self.url)
        remote.on("d/+")(save)
        return remote

    async def publish(self, numbers, **options):
        async with RemoteBroker(self.url) as device:
            await asyncio.gather(*(device.publish(f"d/{each}", each, qos=1, **options) for each in numbers))


@pytest.fixture(params=[pytest.param("mosquitto", marks=pytest.mark.full), pytest.param(NEWER, id="newer")])
def mosquitto(request, tmp_path):
    server = Mosquitto(require_tool(request.param, install="mosquitto, with tests/install.sh"), tmp_path)
    server.restart()
    yield server
    server.stop()


@run_async
async def test_single_worker_loses_nothing_in_a_restart(mosquitto, caplog):
    seen = []
    async with mosquitto.worker(seen):
        pass
    mosquitto.restart()
    await mosquitto.publish(range(20))
    async with mosquitto.worker(seen):
        await until(lambda: len(seen) == 20)
        mosquitto.restart()
        await mosquitto.publish(range(20, 40))
        await until(lambda: set(seen) == set(range(40)))
    assert "shared subscription" not in caplog.text


@run_async
async def test_several_workers_share_and_warn_of_the_loss_until_a_note_is_deleted(mosquitto, caplog):
    first, second = [], []
    async with mosquitto.worker(first) as remote:
        async with mosquitto.worker(second):
            await mosquitto.publish(range(20))
            await until(lambda: len(first + second) >= 20)
        assert len(first) == len(second) == 10
        assert caplog.text.count("after it restarts, messages are lost") == 2
        await remote.publish(re.search(r"\$reply/workers/\S+-1(?=')", caplog.text)[0], qos=1, retain=True)
    async with mosquitto.worker(first):
        await mosquitto.publish(range(20, 30))
        await until(lambda: set(first) >= set(range(20, 30)))


@run_async
async def test_wrong_model_costs_no_message(mosquitto, caplog):
    @dataclass
    class Reading:
        unit: str

    seen = []
    async with mosquitto.worker(seen):
        pass
    await mosquitto.publish(range(200), retain=True)
    async with mosquitto.worker(seen, Reading):
        await until(lambda: "fails on several topics" in caplog.text)
    async with mosquitto.worker(seen, Message):
        await until(lambda: len(seen) == 200)
    assert all(each.retain for each in seen)


@run_async
async def test_different_functions_with_one_name_get_a_warning(mosquitto, caplog):
    remotes = [RemoteBroker(mosquitto.url) for _ in range(2)]
    for remote, file in zip(remotes, ["billing.py", "alerts.py"], strict=True):
        remote.on("t")(types.FunctionType((lambda: None).__code__, {"__file__": file}, "handle"))
    async with remotes[0], remotes[1]:
        await until(lambda: "different functions, in 'alerts.py' and 'billing.py'" in caplog.text)


@pytest.mark.full
@run_async
async def test_workers_with_separate_temporary_folders_get_separate_ids(
    mosquitto, tmp_path, monkeypatch, caplog
):
    first, second = [], []
    async with mosquitto.worker(first):
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
        async with mosquitto.worker(second):
            monkeypatch.undo()
            await until(lambda: caplog.text.count("uses a shared subscription") == 2)
            await mosquitto.publish(range(20))
            await until(lambda: len(first) == len(second) == 10)


@pytest.mark.parametrize("mosquitto", ["mosquitto"], indirect=True)  # conda-forge's has no plugins
@run_async
async def test_refusal_of_an_unknown_filter_is_not_taken_for_pybroker(mosquitto, tmp_path, caplog):
    roots = [ROOT / "build/servers/files/usr", Path("/usr"), Path("/usr/local")]
    patterns = [f"{folder}/mosquitto_dynamic_security.so" for folder in ("lib*", "lib/*")]
    plugins = [each for root in roots for pattern in patterns for each in root.glob(pattern)]
    require(plugins, "mosquitto with its plugins")
    rules = [{"acltype": "subscribePattern", "topic": each, "allow": True} for each in ("d/#", "$share/#")]
    security = {
        "defaultACLAccess": {"publishClientSend": True, "publishClientReceive": True, "subscribe": False},
        "clients": [],
        "roles": [{"rolename": "worker", "acls": rules}],
        "groups": [{"groupname": "all", "roles": [{"rolename": "worker"}]}],
        "anonymousGroup": "all",
    }
    (tmp_path / "security.json").write_text(json.dumps(security))
    mosquitto.restart(f"plugin {plugins[0]}", "plugin_opt_config_file security.json")
    seen = []
    async with mosquitto.worker(seen):
        await until(lambda: "may not read and write $reply/workers/#" in caplog.text)
        await mosquitto.publish([1])
        await until(lambda: seen == [1])


@pytest.mark.parametrize("window", [1, 20])
@run_async
async def test_retained_messages_can_be_read_together(mosquitto, window):
    await mosquitto.publish(range(100), retain=True)
    mosquitto.restart(f"max_inflight_messages {window}")
    async with RemoteBroker(mosquitto.url) as remote:
        *found, missing = await asyncio.gather(*(remote.get_retained(f"d/{each}") for each in range(101)))
    assert [each.json() for each in found] == list(range(100)) and missing is None


@run_async
async def test_worker_keeps_its_session_beside_a_worker_for_another_broker(mosquitto, tmp_path_factory):
    seen = []
    async with mosquitto.worker(seen):
        pass
    await mosquitto.publish([1])
    other = Mosquitto(mosquitto.program, tmp_path_factory.mktemp("other"))
    other.restart()
    try:
        async with other.worker([]), mosquitto.worker(seen):
            await mosquitto.publish([2, 3])
            await until(lambda: 2 in seen or 3 in seen)
    finally:
        other.stop()
    assert seen[:2] == [1, 2]


@run_async
async def test_workers_that_spell_one_address_differently_get_separate_ids(mosquitto, caplog):
    first, second = [], []
    async with mosquitto.worker(first):
        mosquitto.url = mosquitto.url.replace("127.0.0.1", "localhost")
        async with mosquitto.worker(second):
            await until(lambda: caplog.text.count("uses a shared subscription") == 2)
            await mosquitto.publish(range(20))
            await until(lambda: len(first) == len(second) == 10)


@pytest.mark.parametrize("policy", ["auto", "wait"])
@pytest.mark.parametrize("mistake", ["annotation", "body"])
@pytest.mark.parametrize("topics", [1, 2])
@run_async
async def test_backlog_outlasts_a_handler_that_never_succeeds(
    mosquitto, monkeypatch, caplog, topics, mistake, policy
):
    monkeypatch.setattr(schedule, "RETRY_DELAYS", Backoff(0.001, 0.002))
    failures = []

    def fail(value):
        failures.append(value)
        raise ValueError

    model = Annotated[int, BeforeValidator(fail)] if mistake == "annotation" else int
    bad = RemoteBroker(mosquitto.url)

    @bad.on("d/+", on_failure=policy)
    async def save(value: model):
        fail(value)

    seen = []
    async with mosquitto.worker(seen):
        pass
    await mosquitto.publish([number % topics for number in range(30)])
    async with bad:
        await until(lambda: len(failures) >= (200 if policy == "auto" else 20) or "discarded" in caplog.text)
    assert "discarded" not in caplog.text
    async with mosquitto.worker(seen):
        await until(lambda: len(seen) == 30)


@run_async
async def test_first_success_discards_the_junk_before_it(mosquitto, caplog):
    seen = []
    async with mosquitto.worker(seen) as remote:
        for payload in ["junk"] * 15 + [1, 2]:
            await remote.publish("d/a", payload, qos=1)
        await until(lambda: seen == [1, 2])
    assert caplog.text.count("discarded the message") == 15
