"""A reload applies changed settings, or says that it has not."""

import asyncio
import signal
import socket
import ssl
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import trustme

from broker import Acl, Broker, Config, ConfigError, ReloadResult
from broker.cli.main import main
from broker.packet.packets import Disconnect, Publish, Will
from tests.auth.support import PASSWORDS, REFUSED, connected, login, make_broker
from tests.support.peer import run_async
from tests.support.ports import free_port
from tests.support.process import daemon

ACL = 'acl.file = "rules"\n'
KEEP = {"clean_start": False, "properties": {"session_expiry_interval": 60}}
TLS = 'tls.certificate = "server.pem"\n'


async def reload(broker, settings):
    Path("broker.toml").write_text(settings)
    return await broker.reload()


def write_certificate(**dates):
    authority = trustme.CA()
    authority.issue_cert("127.0.0.1", **dates).private_key_and_cert_chain_pem.write_to_path("server.pem")
    context = ssl.create_default_context()
    authority.configure_trust(context)
    return context


@pytest.mark.parametrize("logins", ["", PASSWORDS])
@run_async
async def test_first_acl_applies_to_connected_clients_wills_and_backlogs(logins):
    Path("rules").write_text("user ann\ntopic open/#\n")
    ann = ("ann", "ann-secret")
    async with make_broker(logins, store="broker.db") as broker:
        seen = broker.subscribe("#")
        async with connected(broker, *ann, client_id="away", **KEEP) as away:
            await away.subscribe("secret/+", "open/end", qos=1)
        await broker.disconnect("away")
        async with connected(broker, *ann, client_id="c", will=Will("secret/will", b"")) as client:
            await client.subscribe("secret/in")
            for _ in range(3):  # fills the caches of the fast lane
                await client.publish("secret/out", qos=1)
                await broker.publish("secret/in", qos=1)
                await client.expect(Publish)
            assert await reload(broker, logins + ACL) == ReloadResult(applied=["acl.file"])
            assert await client.publish("secret/out", qos=1) == REFUSED
            await client.publish("secret/out")
            await broker.publish("secret/in")
            await client.expect_nothing()
            await broker.disconnect("c")
        await broker.publish("open/end", qos=1)
        assert [(await anext(seen)).topic_name for _ in range(8)][6:] == ["secret/in", "open/end"]
        async with connected(broker, *ann, client_id="away", **KEEP) as away:
            assert (await away.expect(Publish)).topic_name == "open/end"
            await reload(broker, logins)
            assert await away.publish("other", qos=1) == 0


@pytest.mark.parametrize(("topic", "is_published"), [("open/will", True), ("secret/will", False)])
@run_async
async def test_first_acl_judges_a_will_that_is_waiting(topic, is_published):
    Path("rules").write_text("user ann\ntopic open/#\n")
    will = Will(topic, b"gone", retain=True, properties={"will_delay_interval": 3600})
    async with make_broker(PASSWORDS) as broker:
        async with connected(broker, "ann", "ann-secret", client_id="away", will=will, **KEEP):
            await broker.disconnect("away")
        await reload(broker, PASSWORDS + ACL)
        assert await broker.get_retained(topic) is None
        await broker.delete_session("away")
        assert (await broker.get_retained(topic) is not None) == is_published


@pytest.mark.parametrize(
    ("before", "after", "credentials", "stays"),
    [
        ("", PASSWORDS, (), False),
        ("", PASSWORDS, ("ann", "unchecked"), False),
        ("", PASSWORDS + 'auth.anonymous = "loopback"', (), True),
        ("", 'protocol.anonymous = "everywhere"', ("ann", "unchecked"), True),
        ("", 'protocol.anonymous = "never"', (), False),
        (PASSWORDS, PASSWORDS + "auth.failure_delay = 1", ("ann", "ann-secret"), True),
        (PASSWORDS, 'auth.password_file = "empty"', ("ann", "ann-secret"), False),
        (PASSWORDS + 'auth.anonymous = "loopback"', PASSWORDS, (), False),
    ],
)
@run_async
async def test_changed_logins(before, after, credentials, stays):
    Path("empty").touch()
    async with make_broker(before) as broker, connected(broker, *credentials) as client:
        address = broker.addresses
        assert (await reload(broker, after)).applied
        assert await client.ping() == ("alive" if stays else REFUSED)
        assert (await login(broker, *credentials) == REFUSED) != stays
        assert broker.addresses == address
        if stays and before:  # the new reader of the file watches the login
            await broker.delete_user("ann")
            assert await client.ping() == REFUSED


@run_async
async def test_anonymous_session_is_free_once_logins_are_required():
    async with make_broker("") as broker:
        await login(broker, client_id="c", **KEEP)
        await reload(broker, PASSWORDS)
        assert await login(broker, "ann", "ann-secret", client_id="c", **KEEP) == "ann"


@run_async
async def test_listeners_come_and_go_and_change_their_scheme():
    context = write_certificate()
    async with make_broker("") as broker, connected(broker) as bystander:
        second = free_port()
        await reload(broker, f'[[listeners]]\naddress = "tcp://127.0.0.1:{second}"')
        async with connected(broker, listener=1) as client:
            result = await reload(broker, f'{TLS}[[listeners]]\naddress = "tls://127.0.0.1:{second}"')
            assert result == ReloadResult(applied=["listeners", "tls.certificate"])
            assert (await client.expect(Disconnect)).reason_code == 0x98
        assert await login(broker, listener=1, tls=context) is None
        await reload(broker, "")
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.1", second)
        assert await bystander.ping() == "alive"


@pytest.mark.parametrize(
    ("broken", "cause"),
    [
        ("limits.maximum_qos = ", "invalid TOML"),
        ("limits.maximum_qoss = 1", "unknown setting"),
        ('acl.file = "missing"', "missing"),
        ('[[listeners]]\naddress = "127.0.0.1:{taken}"', "in use"),
        ('[[listeners]]\naddress = "tls://127.0.0.1:0"\ntls.certificate = "passwords"', "passwords"),
        (
            '[[bridges]]\nname = "b"\naddress = "tls://127.0.0.1:1"\nca = "no"\ntopics = [{{filter = "a"}}]',
            "no",
        ),
    ],
)
@run_async
async def test_broken_settings_change_nothing(broken, cause):
    with socket.create_server(("127.0.0.1", 0)) as other:
        async with make_broker("") as broker, connected(broker) as client:
            config = broker.config
            with pytest.raises(ConfigError, match=cause):
                await reload(broker, PASSWORDS + broken.format(taken=other.getsockname()[1]))
            assert (broker.config, await client.ping(), await login(broker)) == (config, "alive", None)


@run_async
async def test_other_settings_wait_for_a_restart_until_they_are_undone():
    async with make_broker("") as broker:
        for _ in range(2):
            result = await reload(broker, "limits.maximum_qos = 1\ncable.enabled = true")
            assert result == ReloadResult(needs_restart=["limits.maximum_qos", "cable.enabled"])
        assert await reload(broker, "") == ReloadResult()
        Path("broker.toml").unlink()
        assert "cannot be read" in (await broker.reload()).warnings[0]


@run_async
async def test_program_passes_new_settings():
    Path("rules").touch()
    async with Broker(Config(listen=("127.0.0.1:0",))) as broker, connected(broker) as client:
        await broker.reload(replace(broker.config, acl=Acl(file="rules")))
        assert await broker.reload() == ReloadResult()
        assert await client.publish("a", qos=1) == REFUSED


@run_async
async def test_bridge_is_added_changed_and_removed_without_loss():
    def bridge(url, prefix):
        topics = f'[{{filter = "t/#", qos = 1, remote_prefix = "{prefix}/"}}]'
        return f'[[bridges]]\nname = "up"\naddress = "{url}"\ntopics = {topics}\n'

    async with Broker(listen="127.0.0.1:0") as remote, make_broker("", store="broker.db") as broker:
        arrivals = remote.subscribe("+/t/#")
        url = remote.addresses[0]
        assert (await reload(broker, bridge(url, "old"))).applied == ["bridges"]

        async def publish():
            for number in range(200):
                await broker.publish("t/a", str(number), qos=1)

        await broker.publish("t/a", "first", qos=1)
        await asyncio.gather(publish(), reload(broker, bridge(url, "new")))
        await broker.publish("t/a", "last", qos=1)
        payloads = set()
        async with asyncio.timeout(30):
            while "last" not in payloads:
                message = await anext(arrivals)
                payloads.add(message.text)
        assert len(payloads) == 202 and message.topic_name == "new/t/a"
        await reload(broker, "")
        assert await broker.publish("t/a", qos=1) == 0x10


def test_daemon_reloads_through_its_socket_and_at_sighup(capsys):
    path = Path("broker.toml").absolute()
    base = f'listen = "127.0.0.1:0"\nstore.path = "{"deep/" * 30}broker.db"\n'
    path.write_text(base)
    with daemon("-c", str(path), PYBROKER_STORE_PATH=f"{path.parent}/{'deep/' * 30}broker.db") as server:
        server.port()
        assert Path("deep/" * 30 + "broker.db-ctl").stat().st_mode & 0o777 == 0o600
        path.write_text(
            base + 'log.level = "debug"\nlimits.maximum_qos = 1\nhttp.token = "PUT-YOUR-TOKEN-HERE"'
        )
        assert main(["ctl", "reload"]) == 0
        assert capsys.readouterr().out.splitlines() == [
            "reloaded",
            "applied: http.token, log.level",
            "waiting for a restart: limits.maximum_qos",
        ]
        server.until(server.err, "http.token is a placeholder")
        assert main(["ctl", "status"]) == 0
        assert "problem: http.token is a placeholder" in capsys.readouterr().out
        server.until(server.err, " DEBUG ")
        path.write_text("listen = ")
        server.process.send_signal(signal.SIGHUP)
        server.until(server.err, "reload failed.*invalid TOML")


def test_ctl_finds_a_daemon_without_settings(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "state"))
    for store in ("", ":memory:"):
        with daemon("-p", "0", PYBROKER_STORE_PATH=store) as server:
            server.port()
            assert main(["ctl", "dead", "emails"]) == 1
            assert "there is no queue" in capsys.readouterr().err


def test_ctl_does_not_take_the_default_daemon_for_that_of_the_folder(monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path / "state"))
    monkeypatch.setattr("broker.cli.ctl_target.DEFAULT_HTTP_PORT", free_port())
    monkeypatch.chdir(tmp_path)
    (tmp_path / "broker.toml").write_text('store.path = "stopped.db"')
    with daemon("-p", "0", PYBROKER_STORE_PATH="") as server:
        server.port()
        assert main(["ctl", "ban", "--client", "plug"]) == 1
        assert "stopped.db-ctl" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("days", "text"),
    [((-90, -1), "expired on"), ((-80, 10), "expires on"), ((2, 90), "not valid before"), ((-60, 29), "")],
)
def test_certificate_dates(days, text, capsys):
    start, end = (datetime.now(UTC) + timedelta(days=each) for each in days)
    write_certificate(not_before=start, not_after=end)

    def problems(broker):
        return [problem.text for each in broker._core.services for problem in each.problems()]

    async def run():
        async with make_broker(TLS, listen="tls://127.0.0.1:0") as broker:
            found = problems(broker)
            write_certificate()
            assert problems(broker) == found
            await broker.reload()
            assert problems(broker) == []
            write_certificate(not_before=start, not_after=end)
            return found

    assert [text in each and "server.pem" in each for each in asyncio.run(run())] == [True] * bool(text)
    assert main(["check", "broker.toml", "--listen", "tls://127.0.0.1:0"]) == 0
    last_line = capsys.readouterr().out.splitlines()[-1]
    assert text in last_line and ("but" in last_line) == bool(text)
