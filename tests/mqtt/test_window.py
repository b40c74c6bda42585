"""The window of a client that names no Receive Maximum, and the reports that name its setting."""

import pytest

from broker import Broker, Config, RemoteQueues
from broker.cli.main import main
from broker.config import Limits
from broker.core import devices
from broker.operations.installation.locations import load_settings
from broker.packet.enums import Version
from broker.packet.packets import Publish
from tests.operations.admin.conftest import start  # noqa: F401
from tests.support.peer import Peer, run_async
from tests.support.waiting import until, wait_until

SETTING = "limits.default_receive_maximum"
OUTBOUND = "limits.outbound_receive_maximum"
OPEN = "listener 1883 127.0.0.1\nallow_anonymous true\n"
MQTT_3 = {"version": Version.MQTT_3_1_1}
RETAINED = 60


def expect_unacknowledged(site, count, version=Version.MQTT_5, **options):
    """Check how many retained QoS 1 messages a client gets without acknowledging any."""
    site.publish_all([f"r/{n}" for n in range(RETAINED)], qos=1, retain=True)

    async def subscribe():
        peer = Peer(site.broker, version)
        await peer.connect("c", **options)
        await peer.subscribe("r/#", qos=1)
        for _ in range(count):
            await peer.expect(Publish)
        await peer.expect_nothing()

    site.run(subscribe())


def explain(site, client_id="c", **query):
    findings = site.get("explain", client=client_id, **query)["findings"]
    return " ".join(f"{each['text']} {each['advice']}" for each in findings)


@pytest.mark.parametrize(
    ("sets", "options", "window"),
    [
        ([], MQTT_3, RETAINED),
        ([f"{SETTING}=20"], MQTT_3, 20),
        ([f"{SETTING}=20"], {"version": Version.MQTT_3_1}, 20),
        ([f"{SETTING}=20"], {}, 20),
        ([f"{SETTING}=20"], {"properties": {"receive_maximum": 50}}, 50),
        ([f"{SETTING}=20"], {"properties": {"receive_maximum": 5}}, 5),
        ([f"{SETTING}=20"], {**MQTT_3, "bridge": True}, RETAINED),
        ([f"{SETTING}=20", f"{OUTBOUND}=30"], {"properties": {"receive_maximum": 50}}, 30),
        ([f"{SETTING}=20", f"{OUTBOUND}=30"], {}, 20),
        ([f"{SETTING}=20", f"{OUTBOUND}=10"], {}, 10),
        ([f"{OUTBOUND}=30"], MQTT_3, 30),
    ],
)
def test_window(start, sets, options, window):  # noqa: F811
    expect_unacknowledged(start(*sets), window, **options)


@pytest.mark.parametrize(
    ("line", "sets", "variables", "default", "outbound"),
    [
        ("", [], {}, 20, 10_000),
        ("max_inflight_messages 100", [], {}, 65535, 100),
        ("max_inflight_messages 0", [], {}, 65535, 65535),
        ("", [f"{OUTBOUND}=500"], {}, 65535, 500),
        ("", [], {"PYBROKER_LIMITS_OUTBOUND_RECEIVE_MAXIMUM": "500"}, 65535, 500),
        ("", [f"{SETTING}=500"], {}, 500, 10_000),
        ("", [f"{SETTING}=30", f"{OUTBOUND}=500"], {}, 30, 500),
    ],
)
def test_served_file_implies_20_unless_a_window_is_set(
    tmp_path, monkeypatch, line, sets, variables, default, outbound
):
    path = tmp_path / "mosquitto.conf"
    path.write_text(OPEN + line)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    limits = load_settings(str(path), sets, []).limits
    assert (limits.default_receive_maximum, limits.outbound_receive_maximum) == (default, outbound)


@pytest.mark.parametrize(("line", "is_implied"), [("", True), ("max_inflight_messages 100", False)])
def test_check_and_import_name_the_implied_window(tmp_path, monkeypatch, capsys, line, is_implied):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    (tmp_path / "mosquitto.conf").write_text(OPEN + line)
    assert main(["check", "mosquitto.conf"]) == 0
    assert ("acknowledges in batches" in "".join(capsys.readouterr())) == is_implied
    assert main(["import-mosquitto", "mosquitto.conf"]) == 0
    assert ("\ndefault_receive_maximum = 20\n" in capsys.readouterr().out) == is_implied


@pytest.mark.parametrize(("count", "is_noted"), [(1000, True), (0, False)])
def test_check_says_that_a_count_can_drop_a_burst(tmp_path, monkeypatch, capsys, count, is_noted):
    monkeypatch.setenv("STATE_DIRECTORY", str(tmp_path))
    (tmp_path / "mosquitto.conf").write_text(f"{OPEN}max_queued_messages {count}")
    assert main(["check", str(tmp_path / "mosquitto.conf")]) == 0
    assert ("can drop part of a burst" in "".join(capsys.readouterr())) == is_noted


def test_init_writes_20(tmp_path):
    assert main(["init", str(tmp_path)]) == 0
    assert load_settings(str(tmp_path / "broker.toml"), [], []).limits.default_receive_maximum == 20


@pytest.mark.parametrize(
    ("sets", "properties", "count", "is_named"),
    [
        ([], {}, 21, True),
        ([], {}, 20, False),
        ([], {"receive_maximum": 100}, 30, False),
        ([f"{SETTING}=20"], {}, 30, False),
    ],
)
def test_explain_names_the_setting_after_a_flood(start, sets, properties, count, is_named):  # noqa: F811
    site = start(*sets)
    peer = site.connect("c", "a", **properties)
    site.publish_all("a" * count, qos=1)
    assert "last left with" not in explain(site)

    async def drop():
        peer.drop()

    site.run(drop())
    wait_until(lambda: "It last left" in explain(site))
    assert (f"{SETTING} = 20" in explain(site)) == is_named
    assert (f"{SETTING} = 20" in explain(site, topic="a")) == is_named


def test_advice_is_kept_for_a_limited_number_of_clients(start, monkeypatch):  # noqa: F811
    async def drop(peer):
        peer.drop()

    def has_advice(client_id):
        return "last left with" in explain(site, client_id)

    def flood(client_id):
        peer = site.connect(client_id, "a")
        site.publish_all("a" * 30, qos=1)
        site.run(drop(peer))
        wait_until(lambda: has_advice(client_id))

    monkeypatch.setattr(devices, "MAX_VISITORS", 2)
    site = start()
    flood("c")
    flood("d")
    assert has_advice("c")
    flood("e")
    assert not has_advice("c")


def test_orderly_connection_ends_the_advice(start):  # noqa: F811
    site = start()
    site.connect("c", "a")
    site.publish_all("a" * 30, qos=1)
    site.connect("c", receive_maximum=5)
    assert "30 messages unacknowledged" in explain(site)
    site.connect("c", receive_maximum=5)
    assert SETTING not in explain(site)


def test_reports_name_the_limit_at_which_a_default_window_stops_growing(start, caplog):  # noqa: F811
    site = start(
        f"{SETTING}=2", f"{OUTBOUND}=30", "limits.maximum_queued_messages=3", "limits.drop_beyond_count=true"
    )
    site.connect("c", "a")
    site.publish_all("a" * 32, qos=1)
    assert f"{SETTING} = 2" in explain(site)
    assert not site.get("status")["problems"]
    site.publish_all("aa", qos=1)
    for report in (explain(site, topic="a"), caplog.text, str(site.get("status")["problems"])):
        assert f"{OUTBOUND} = 30, or max_inflight_messages" in report
    site.connect("c", receive_maximum=5)
    assert f"{OUTBOUND} = 20" in explain(site)


@pytest.mark.parametrize(
    ("window", "properties", "named", "limit"),
    [
        (SETTING, {}, SETTING, "maximum_queued_bytes=4096"),
        (OUTBOUND, {}, OUTBOUND, "maximum_queued_bytes=4096"),
        (OUTBOUND, {}, OUTBOUND, "maximum_queued_messages=3"),
        (SETTING, {"receive_maximum": 2}, None, "maximum_queued_bytes=4096"),
        (SETTING, {"receive_maximum": 2}, None, "maximum_queued_messages=3"),
    ],
)
def test_reports_of_a_slow_subscriber_name_its_full_window(start, caplog, window, properties, named, limit):  # noqa: F811
    site = start(f"{window}=2", f"limits.{limit}")
    site.connect("c", "a", **properties)
    site.publish_all("aaa", qos=1)
    reports = [explain(site, topic="a"), explain(site)]
    assert all(("raise that setting" in each) == bool(named) for each in reports)
    publisher = site.connect("p")

    async def flood():
        publisher.send(*(Publish("a", bytes(1000), 1, packet_id=number) for number in range(1, 200)))

    site.run(flood())
    wait_until(lambda: "'c'" in caplog.text and site.get("status")["problems"])
    reports += [explain(site, topic="a"), caplog.text, str(site.get("status")["problems"])]
    for report in reports:
        assert ("max_inflight_messages" in report) == bool(named), report
        assert not named or f"{named} = 2" in report


@run_async
async def test_remote_worker_gets_the_window_that_it_asks_for():
    config = Config(limits=Limits(default_receive_maximum=20))
    async with (
        Broker(config, listen="tcp://127.0.0.1:0") as broker,
        RemoteQueues(broker.addresses[0]) as queues,
    ):
        for number in range(50):
            await queues.publish("p", "q", str(number))
        async with queues.subscribe("w", "q", in_flight=50) as session:
            await until(lambda: broker.stats.publish_sent >= 50)
            assert [int((await anext(session)).message.payload) for _ in range(50)] == list(range(50))


def test_sub_command_names_its_window(start, capfd):  # noqa: F811
    site = start(f"{SETTING}=20")
    site.publish_all([f"r/{n}" for n in range(RETAINED)], qos=1, retain=True)
    port = site.broker.addresses[1].rpartition(":")[2]
    assert main(["sub", "-h", "127.0.0.1", "-p", port, "-t", "r/#", "-q", "1", "-C", "1"]) == 0
    assert site.broker.stats.publish_sent == RETAINED


def test_mosquitto_conf_drops_at_its_count(tmp_path):
    (tmp_path / "mosquitto.conf").write_text(f"{OPEN}max_queued_messages 100")
    assert load_settings(str(tmp_path / "mosquitto.conf"), [], []).limits.drop_beyond_count
