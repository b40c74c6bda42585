import json
import socket
import subprocess
import sys
import threading
from contextlib import closing, suppress
from urllib.request import urlopen

import pytest
import trustme

from broker import Config, ConfigError, Http
from broker.cli.main import main
from broker.operations.admin.admin_client import AdminClient
from tests.operations.admin.support import TOKEN
from tests.support.process import daemon


@pytest.fixture
def ctl(capsys):
    def ctl(url, *words, status=0):
        assert main(["ctl", "--url", str(url), *map(str, words)]) == status
        captured = capsys.readouterr()
        return captured.err if status else captured.out

    return ctl


def test_actions(site, ctl):
    port = site.http_port
    site.connect("b/1", "$queue/jobs")
    site.connect("a", "x/+", qos=0)
    site.publish("$queue/jobs", qos=1)
    site.publish_all((f"t/{number}" for number in range(600)), "\x1b[2J\nü", qos=0, retain=True)
    assert ctl(port, "subscriptions").splitlines() == [
        "CLIENT_ID  FILTER       QOS",
        "a          x/+          0",
        "b/1        $queue/jobs  1",
    ]
    assert ctl(port, "retained", "t/7").splitlines()[1:] == [r"t/7    0    7     \x1b[2J\nü"]
    assert len(json.loads(ctl(port, "retained", "--json"))) == 600
    assert len(json.loads(ctl(port, "--json", "retained", "--limit", 3))) == 3
    assert ctl(port, "queues", "jobs").split()[-3:] == ["1", "1", "0"]
    explanation = ctl(port, "explain", "--client", "a", "--topic", "y")
    assert "does not receive" in explanation and "Fix: Subscribe to 'y'" in explanation
    assert ctl(port, "disconnect", "b/1") == "disconnected b/1\n"
    assert ctl(port, "disconnect", "b/1", status=1) == "pybroker: there is no connected client 'b/1'\n"
    assert "b/1" not in ctl(port, "clients") and "b/1" in ctl(port, "sessions")
    ctl(port, "disconnect", "b/1", "--delete-session")
    assert "b/1" not in ctl(port, "sessions")


@pytest.mark.parametrize(("kind", "prefix"), [("queue", "$queue/"), ("stream", "")])
def test_list_trim_and_delete(start, ctl, kind, prefix):
    site = start("streams.topics=a/#")
    port = site.http_port
    site.publish_all([f"{prefix}a/1", *[f"{prefix}a/b?c%"] * 9, "$queue/other"], qos=1)
    name = "a/b?c%"

    def listed(*flags):
        return [(each["name"], each["messages"]) for each in json.loads(ctl(port, f"{kind}s", "a/", *flags))]

    assert listed("--json") == [("a/1", 1), (name, 9)]
    assert listed("--json", "--largest", "--limit", 1) == [(name, 9)]
    assert ctl(port, f"{kind}s").split()[:3] == ["NAME", "MESSAGES", "BYTES"]
    for flag, value, deleted in [("--keep", 20, 0), ("--before", 3, 2), ("--keep", 4, 3), ("--keep", 0, 4)]:
        answer = ctl(port, "trim", kind, name, flag, value)
        assert answer == f"deleted {deleted} messages from the {kind} {name}\n"
    assert site.get(f"{kind}s/a/b%3Fc%25")["indexes"] == {"oldest": 10, "newest": 9}
    assert ctl(port, "delete", kind, name) == f"deleted the {kind} {name}\n"
    assert listed("--json") == [("a/1", 1)]
    for words in (["delete", kind, name], ["trim", kind, name, "--keep", 0]):
        assert f"there is no {kind}" in ctl(port, *words, status=1)
    assert "is a queue" in ctl(port, "delete", "stream", "$queue/other", status=1)


def test_waiting_jobs_are_listed_and_deleted_with_their_queue(site, ctl):
    port = site.http_port
    site.publish_all(["$queue/emails"] * 2, qos=1, properties={"user_property": [("queue-delay", "600")]})
    heading, row = (line.split() for line in ctl(port, "queues").splitlines())
    assert (heading[-1], row[0], row[-1]) == ("WAITING", "emails", "2")
    with urlopen(f"http://127.0.0.1:{port}/metrics") as metrics:
        assert b'pybroker_queue_waiting_messages{queue="emails"} 2\n' in metrics.read()
    assert "2 waiting jobs will still run" in ctl(port, "trim", "queue", "emails", "--keep", 0)
    assert "and its 2 waiting jobs" in ctl(port, "delete", "queue", "emails")
    assert "emails" not in ctl(port, "queues")


def test_https_with_a_token_and_a_renewed_certificate(start, ctl, tmp_path, capsys):
    def issue(name):
        authority = trustme.CA()
        authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(tmp_path / "pem")
        authority.cert_pem.write_to_path(tmp_path / name)
        return f"--cafile={tmp_path / name}"

    old = issue("old")
    secure = [f"tls.certificate={tmp_path / 'pem'}", f"http.token={TOKEN}"]
    url = start("http.listen=https://127.0.0.1:0", *secure).broker.http_address
    config = tmp_path / "broker.toml"
    config.write_text(f'tls.certificate = "pem"\n[http]\nlisten = "{url}"\ntoken = "{TOKEN}"\n')
    assert "PYBROKER_HTTP_TOKEN" in ctl(url, old, "status", status=1)
    new = issue("new")
    assert ctl(url, old, "-c", config, "reload") == "reloaded\n"
    assert "cannot verify" in ctl(url, old, "status", status=1)
    assert main(["-c", str(config), "ctl", "status", new]) == 0
    assert "ready" in capsys.readouterr().out


def test_wrong_addresses(site, ctl):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert "--http" in ctl(unused.getsockname()[1], "clients", status=1)
    assert "cannot reach" in ctl(site.port(), "clients", status=1)
    assert "invalid URL" in ctl(site.url(), "clients", status=2)


@pytest.mark.parametrize(
    ("head", "body_mib", "limit"),
    [
        ("200 OK\r\nContent-Type: application/json\r\nContent-Length: 2000000000", 0, "1600 MiB"),
        ("502 Bad Gateway\r\nContent-Type: application/json\r\nContent-Length: 5000000", 0, "4 MiB"),
        ("200 OK\r\nContent-Type: video/mp4", 5, "4 MiB"),
    ],
)
def test_oversized_answer_is_refused_before_it_ends(ctl, head, body_mib, limit):
    def answer():
        with server.accept()[0] as connection, suppress(OSError):
            connection.recv(65536)
            connection.sendall(f"HTTP/1.1 {head}\r\n\r\n".encode() + bytes(body_mib << 20))
            connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=answer, daemon=True)
        thread.start()
        assert f"more than {limit}; check --url" in ctl(server.getsockname()[1], "status", status=1)
        thread.join()


def test_large_result_is_read(site):
    site.run(site.broker.publish("t", bytes(1 << 20), retain=True))  # 6 MiB as JSON
    with closing(AdminClient(f"http://127.0.0.1:{site.http_port}")) as remote:
        assert remote.call("GET", "/retained/t")["payload"] == "\0" * (1 << 20)


def test_daemon_prints_the_dashboard_address(ctl):
    with daemon("-p", "0", "--http", "0") as running:
        url = running.until(running.out, r"^dashboard at (\S+)")[1]
        assert json.loads(ctl(url, "status", "--json"))["problem"] is None
        with daemon("-p", "0", "--http", url) as second:
            status, _, errors = second.end()
    assert status == 1 and "another address with --http" in errors


def test_admin_package_is_not_imported_by_default():
    program = (
        "import sys, broker, broker.cli.main as cli; cli.parse_arguments([]); broker.Broker();"
        "sys.exit('broker.operations.admin' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_settings():
    for given, expected in {"80": "127.0.0.1:80", "[::1]": "[::1]:9883", "HTTP://*:1/": "*:1"}.items():
        assert Http(listen=given).listen == f"http://{expected}"
    for bad in ("tcp://a:1", "http://", ":", "70000", "http://a:1/path", "https://localhost:1"):
        with pytest.raises(ConfigError, match=r"http\.listen"):
            Config(http=Http(listen=bad))
    with pytest.raises(ConfigError, match="16 or more") as caught:
        Http(token="hunter2")
    assert "hunter2" not in str(caught.value)


def test_dead_letters_and_consumers(site, ctl):
    port = site.http_port
    site.publish_all(["$queue/a/b?"] * 3, "\x1b[2J", qos=1)
    site.reject_all("a/b?", "mailers", 3)
    site.reject_all("a/b?", "audit", 3)

    def listed(*flags):
        letters = json.loads(ctl(port, "dead", "a/b?", "--json", *flags))
        return sorted((each["consumer"].removeprefix("$share/"), each["index"]) for each in letters)

    assert len(listed()) == 6 and len(listed("--limit", 2)) == 2
    row = ctl(port, "dead", "a/b?").splitlines()[1].split()
    assert row[:3] + row[4:] == ["1", "$share/mailers", "rejected", "$queue/a/b?", "4", r"\x1b[2J"]
    assert "message 3 of $queue/a/b? is a dead letter" in ctl(port, "status")
    assert "no such dead letter" in ctl(port, "dead", "a/b?", "--retry", 9, status=1)
    assert "moved 1 " in ctl(port, "dead", "a/b?", "--retry", 2, "--consumer", "$share/audit")
    assert listed("--consumer", "$share/audit") == [("audit", 1), ("audit", 3)]
    assert site.reject_all("a/b?", "audit", 1) == [4]
    assert "moved 6 " in ctl(port, "dead", "a/b?", "--retry", "all")
    assert listed() == []
    assert ctl(port, "dead", "nothing", status=1) == "pybroker: there is no queue or handler 'nothing'\n"

    assert ctl(port, "delete", "consumer", "$share/audit") == "deleted the consumer $share/audit\n"
    assert ctl(port, "consumers").splitlines()[1].split()[:4] == ["$share/mailers", "yes", "no", "a/b?"]
    assert "audit" not in ctl(port, "consumers")


def test_retained_messages_are_counted_and_deleted_only_with_yes(site, ctl, monkeypatch):
    monkeypatch.setattr("broker.operations.admin.tree.MAX_DELETIONS", 3)
    site.publish_all([*(f"a/{number}" for number in range(7)), "ab"], "x", retain=True)
    command = (site.http_port, "retained", "a/#", "--delete")
    result = "a/0, a/1, a/2, a/3, a/4, ...\nretained messages: 7\n"
    assert ctl(*command) == f"with --yes, this would delete {result}"
    assert json.loads(ctl(*command, "--json"))["deleted"] == 0
    assert "/# to match a whole branch" in ctl(site.http_port, "retained", "a", "--delete", "--yes")
    assert ctl(*command, "--yes") == f"deleted {result}"
    assert site.column("retained", "topic") == ["ab"]
    assert ctl(*command, "--yes") == "no retained message matches\n"


def test_deleting_retained_messages_ends_although_they_come_back(site, ctl, monkeypatch):
    monkeypatch.setattr("broker.operations.admin.tree.MAX_DELETIONS", 2)
    call = AdminClient.call

    def retain_and_call(*arguments, **query):
        site.publish_all(["a", "b", "c"], "x", retain=True)
        return call(*arguments, **query)

    monkeypatch.setattr(AdminClient, "call", retain_and_call)
    assert "stop their publishers" in ctl(site.http_port, "retained", "#", "--delete", "--yes")


@pytest.mark.parametrize(
    ("words", "status", "text"),
    [
        ("--delete --yes", 2, "needs a topic filter"),
        ("# --yes", 2, "--yes needs --delete"),
        ("# --delete --yes --limit 0", 2, "narrow the filter"),
        ("a# --delete --yes", 1, "#"),
    ],
)
def test_unclear_deletion_of_retained_messages_deletes_nothing(site, ctl, words, status, text):
    site.publish_all(["a"], "x", retain=True)
    assert text in ctl(site.http_port, "retained", *words.split(), status=status)
    assert site.column("retained", "topic") == ["a"]
