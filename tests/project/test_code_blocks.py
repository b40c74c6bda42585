"""Run the getting-started commands, and the Python blocks that no feature's own tests run."""

import asyncio
import os
import re
import shlex
import subprocess
import sys

import pytest

from broker import BackgroundRemoteBroker, Broker
from docs.build import find_pages
from tests.project.manual import JOURNEYS, ROOT, blocks, blocks_under
from tests.support.process import daemon

DOCS = ROOT / "docs"
# These pages need a server, a client or data, which the named tests provide.
TESTED_ELSEWHERE = {
    "files": "tests/project/examples/test_service_tasks.py",
    **dict.fromkeys(JOURNEYS, "tests/project/examples/test_journeys.py"),
    "broadcast-queue": "tests/broadcast/test_embedded.py",
    "cable": "tests/cable/test_controllers.py",
    "channels": "test_channels_client, below",
    "embedding": "tests/project/examples/test_embedding_guide.py",
    "embedding-rules": "tests/project/examples/test_embedding_guide.py",
    "kafka": "tests/forwards/test_kafka_server.py",
    "meters": "tests/spark/test_household.py",
    "pytest": "tests/testing/test_plugin.py",
    "questions": "tests/project/examples/test_journeys.py",
    "spark": "tests/project/examples/test_spark_guides.py",
    "spark-streaming": "tests/spark/test_document.py",
    "spark-lakehouse": "tests/spark/test_document.py",
    "spark-queries": "tests/spark/test_document.py",
}
OUTPUT = {"queues": "orders 1 b'first'\n"}


@pytest.mark.parametrize(
    ("page", "code"),
    [
        pytest.param(path.stem, code, id=f"{path.stem}-{number}")
        for path in find_pages()
        for number, code in enumerate(blocks(path, "python"))
        if path.stem not in TESTED_ELSEWHERE and "Remote" not in code
        if not code.startswith("# display.py")  # it never ends; test_service_tasks.py runs it
    ],
)
def test_python_block(page, code, tmp_path, monkeypatch, capsys):
    class BriefBroker(Broker):
        """Uses a free port, and stops as soon as it has started."""

        def __init__(self, *arguments, **options):
            options.pop("port", None)
            super().__init__(*arguments, **options | {"listen": "127.0.0.1:0"})

        async def serve(self):
            async with self:
                assert self.addresses

    monkeypatch.setattr("broker.Broker", BriefBroker)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "passwords").touch()
    (tmp_path / "rules.acl").write_text(blocks(DOCS / "operations/acl.md", "")[0])
    names = {"__name__": "__main__"}
    exec(code.replace(":9883", ":0"), names)
    if "broker" in names:
        asyncio.run(names["broker"].serve())
    assert OUTPUT.get(page, "") in capsys.readouterr().out


def test_channels_client(capsys):
    [code] = blocks(DOCS / "messaging/channels.md", "python")
    with daemon("--listen", "ws://127.0.0.1:0", "--channels", PYBROKER_STORE_PATH=":memory:") as server:
        exec(code.replace(":8080", f":{server.port()}"), {})
    assert capsys.readouterr().out == "{'text': 'hello'}\n"


def test_getting_started(tmp_path):
    page = DOCS / "getting-started.md"
    _install, start, greet, leave, come_back, set_up, add_user, back_up = blocks(page, "sh")

    def serve(command):
        command = command.replace("9883", "0").replace("broker.toml", str(tmp_path / "broker.toml"))
        return daemon(*shlex.split(command)[1:], "-p", "0", PYBROKER_STORE_PATH=str(tmp_path / "broker.db"))

    def run(script, port=None):
        script = re.sub(r"pybroker [ps]ub", rf"\g<0> -h 127.0.0.1 -p {port}", script)
        script = script.replace("pybroker", f"{shlex.quote(sys.executable)} -m broker")
        environment = os.environ | {"PYTHONPATH": str(ROOT)}
        return subprocess.check_output(
            ["sh", "-ec", script], input="secret\n", cwd=tmp_path, env=environment, text=True, timeout=60
        )

    with serve(start) as server:
        assert run(greet + leave, server.port()) == "greetings/first hello\n"
        server.process.kill()
    with serve(start) as server:
        assert run(come_back, server.port()) == "resize\n"
    init, start_secured = set_up.splitlines()
    printed = re.search(r"pybroker pub -h \S+ -p 8883 (.*)", run(init))[1]
    for folder, steps in ((tmp_path, add_user + back_up), (tmp_path / "restored", add_user.splitlines()[1])):
        settings = folder / "broker.toml"
        settings.write_text(re.sub(r"//\*:\d+", "//127.0.0.1:0", settings.read_text()))
        flags = shlex.split(start_secured.replace("broker.toml", str(settings)))[1:]
        with daemon(*flags, PYBROKER_STORE_PATH=str(folder / "broker.db")) as server:
            port = server.port()
            output = run(f"pybroker pub {printed}\n" + steps.replace("-h localhost -p 8883", ""), port)
            assert folder != tmp_path or re.search(r"kitchen-1 +kitchen +offline .* 1 +0 +DISCONNECT", output)
            with pytest.raises(subprocess.CalledProcessError):
                run("pybroker pub --cafile ca.pem -t a -m b", port)


def test_remote_handler():
    [code] = [each for each in blocks(DOCS / "python/applications.md", "python") if "RemoteBroker" in each]

    async def run():
        async with Broker(listen="127.0.0.1:0") as broker:
            program = code.replace("tcp://localhost:1883", broker.addresses[0])
            command = [sys.executable, "-c", program]
            worker = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
            try:
                while await broker.publish("acme/pump/reading", json={"on": True}):  # until it has a handler
                    await asyncio.sleep(0.05)
                assert await worker.stdout.readline() == b"acme pump {'on': True}\n"
            finally:
                worker.terminate()
            assert await worker.wait() == 0

    asyncio.run(asyncio.wait_for(run(), 60))


@pytest.mark.parametrize(
    ("heading", "status"), [("Send jobs to workers", -15), ("Retry a job that fails", 0)]
)
def test_worker(heading, status):
    [code] = blocks_under(DOCS / "messaging/queues.md", heading, "python")
    code = code.replace("Queues()", 'Queues("tcp://localhost:1883")')
    assert "SIGTERM" in code or len(code.splitlines()) <= 10

    async def run():
        async with Broker(listen="127.0.0.1:0") as broker:
            program = code.replace("tcp://localhost:1883", broker.addresses[0])
            worker = await asyncio.create_subprocess_exec(
                sys.executable, "-u", "-c", program, cwd=ROOT, stdout=subprocess.PIPE
            )
            try:
                view = BackgroundRemoteBroker(broker.addresses[0])
                await asyncio.to_thread(view.publish, "$queue/emails", b"hello", qos=1)
                await asyncio.to_thread(view.stop)
                assert await asyncio.wait_for(worker.stdout.readline(), 30) == b"sending b'hello'\n"
            finally:
                worker.terminate()
            assert await asyncio.wait_for(worker.wait(), 30) == status

    asyncio.run(run())
