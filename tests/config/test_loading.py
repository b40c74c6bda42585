"""Settings: what is allowed, where a value comes from, and what an error says."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker.config import (
    Capacity,
    Config,
    Limits,
    Log,
    Protocol,
    Tls,
    WebSocket,
    changed_settings,
    every_setting,
    load,
)
from broker.errors import ConfigError


def write(folder: Path, text: str) -> str:
    path = folder / "broker.toml"
    path.write_text(text)
    return str(path)


@pytest.mark.parametrize(
    ("section", "key", "value", "allowed"),
    [
        (Limits, "receive_maximum", 0, "from 1 to 65535"),
        (Limits, "receive_maximum", 65536, "from 1 to 65535"),
        (Limits, "receive_maximum", True, "a whole number"),
        (Limits, "receive_maximum", 10.0, "a whole number"),
        (Limits, "receive_maximum", "10", "a whole number"),
        (Limits, "maximum_packet_size", 63, "from 64 to 268435460"),
        (Limits, "maximum_packet_size", 268435461, "from 64 to 268435460"),
        (Limits, "topic_alias_maximum", -1, "from 0 to 65535"),
        (Limits, "maximum_qos", 3, "from 0 to 2"),
        (Limits, "retain_available", 1, "true or false"),
        (Limits, "session_expiry_interval", 1 << 32, "from 0 to 4294967295"),
        (Limits, "maximum_client_id_bytes", 22, "from 23 to 65535"),
        (Limits, "maximum_subscriptions", 0, "of 1 or more"),
        (
            Limits,
            "queue_full",
            "block",
            'one of "slow_publishers", "refuse", "drop_newest", "drop_oldest", "disconnect"',
        ),
        (Limits, "queue_full", None, 'one of "slow_publishers", "refuse", "drop_newest"'),
        (Limits, "connect_timeout", 0, "from 0.001 to 86400"),
        (Limits, "connect_timeout", float("inf"), "a number from 0.001"),
        (Limits, "connect_timeout", float("nan"), "a number from 0.001"),
        (Limits, "connect_timeout", True, "a number"),
        (Capacity, "maximum_bytes", 0, "of 1 or more"),
        (Capacity, "maximum_connections_per_address", -1, "of 0 or more"),
        (Capacity, "sweep_interval", 61, "from 0 to 60"),
        (Capacity, "grace_time", -0.1, "from 0 to 86400"),
        (Protocol, "anonymous", "yes", 'one of "loopback", "everywhere", "never"'),
        (Protocol, "dollar_topics", ("app/",), 'prefixes like "$app/"'),
        (Protocol, "dollar_topics", ("$SYS/",), 'not "$SYS/"'),
        (Protocol, "dollar_topics", ("$app/", "$share/"), 'or "$share/"'),
        (Protocol, "dollar_topics", "$app/", "a list"),
        (Protocol, "dollar_topics", (1,), "prefixes"),
        (Protocol, "response_information", "reply/{id}", "{client_id}"),
        (Tls, "minimum_version", "1.0", 'one of "1.1", "1.2", "1.3"'),
        (Tls, "minimum_version", 1.2, 'one of "1.1", "1.2", "1.3"'),
        (Tls, "certificate", 1, "a path"),
        (WebSocket, "origins", ("https://host/",), "no path"),
        (Log, "format", "xml", 'one of "text", "json"'),
        (Config, "listen", ("http://127.0.0.1:1883",), "tcp://host:port"),
        (Config, "listen", "tcp://127.0.0.1:1883", "tcp://host:port"),
        (Config, "uvloop", "yes", "true or false"),
        (Config, "limits", {"receive_maximum": 1}, "broker.config.Limits"),
    ],
)
def test_invalid_argument(section: type, key: str, value: Any, allowed: str) -> None:
    prefix = "" if section is Config else section.__name__.lower() + "."
    with pytest.raises(ConfigError, match=rf"^argument: {prefix}{key} = ") as caught:
        section(**{key: value})
    assert allowed in str(caught.value).partition(": must be ")[2]


@pytest.mark.parametrize(
    ("section", "key", "value"),
    [
        (Limits, "receive_maximum", 65535),
        (Limits, "maximum_packet_size", 268435460),
        (Limits, "session_expiry_interval", 4294967295),
        (Limits, "connect_timeout", 1),
        (Capacity, "grace_time", 0),
        (Capacity, "sweep_interval", 0.0),
        (Capacity, "maximum_bytes", 1 << 50),
        (Protocol, "dollar_topics", ("$app/", "$a/b/")),
        (Protocol, "response_information", "reply/{client_id}/"),
        (WebSocket, "origins", ("https://host:8443", "null")),
        (Config, "listen", ()),
        (Config, "listen", ("tcp://[::1]:0", "ws://0.0.0.0:80/mqtt", "unix:/run/mqtt.sock")),
    ],
)
def test_valid_argument(section: type, key: str, value: Any) -> None:
    assert getattr(section(**{key: value}), key) == value


def test_a_list_is_held_as_a_tuple() -> None:
    config = Config(listen=["tcp://127.0.0.1:0"])  # type: ignore[arg-type]
    assert config.listen == ("tcp://127.0.0.1:0",)
    assert hash(config) == hash(dataclasses.replace(config))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"listen": ("tls://127.0.0.1:8883",)}, "argument: listen = .* tls.certificate must be set"),
        ({"listen": ("tcp://a:1", "wss://a:2")}, "tls.certificate must be set"),
        ({"tls": Tls(client_certificates="required")}, "tls.client_certificates = .*tls.client_ca must"),
        ({"protocol": Protocol(mqtt_5=False, mqtt_3_1=False, mqtt_3_1_1=False)}, "versions are disabled"),
    ],
)
def test_conflicting_values(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Config(**arguments)


def test_tls_listeners_with_a_certificate() -> None:
    config = Config(listen=("tls://a:1", "wss://a:2"), tls=Tls(certificate="a.pem"))
    assert config.tls.certificate == "a.pem"


FULL = """
listen = ["tcp://127.0.0.1:1884", "unix:/run/mqtt.sock"]
uvloop = true
[limits]
receive_maximum = 10
connect_timeout = 3
queue_full = "disconnect"
[websocket]
origins = ["https://host"]
"""


def test_a_file(tmp_path: Path) -> None:
    assert load(write(tmp_path, FULL), {}) == Config(
        listen=("tcp://127.0.0.1:1884", "unix:/run/mqtt.sock"),
        uvloop=True,
        limits=Limits(receive_maximum=10, connect_timeout=3, queue_full="disconnect"),
        websocket=WebSocket(origins=("https://host",)),
    )


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (
            "[limits]\nrecieve_maximum = 1",
            "unknown setting limits.recieve_maximum; .* limits.receive_maximum",
        ),
        ("[limit]\nreceive_maximum = 1", "unknown setting limit; did you mean limits"),
        ("receive_maximum = 1", "unknown setting receive_maximum; did you mean limits.receive_maximum"),
        ("[capacity]\nmaximum_qos = 1", "unknown setting capacity.maximum_qos; .* limits.maximum_qos"),
        ("[[listeners]]\ndelay_retained = []", "To set store.delay_retained, move the line to"),
        ("[[forwards]]\nrouters = []", "To set routers, move the line above the first"),
        ("listens = []", "unknown setting listens; did you mean listen"),
        ("[limits.receive]\nmaximum = 1", "unknown setting limits.receive; .* limits.receive_maximum"),
        ("limits = 1", r"limits is a section: write \[limits\]"),
        ("[listen]\nport = 1883", "listen = .*must be a list of addresses"),
        ("[limits]\nreceive_maximum = 0", "limits.receive_maximum = 0: must be a whole number from 1"),
        ("[limits]\nreceive_maximum = true", "limits.receive_maximum = true: must be a whole number"),
        ("[limits]\nretain_available = 2", "limits.retain_available = 2: must be true or false"),
        ("[limits]\nconnect_timeout = inf", "limits.connect_timeout = Infinity: must be a number"),
        ("[log]\nlevel = 2026-01-31", 'log.level = "2026-01-31": must be one of "debug"'),
        ('listen = ["tls://0.0.0.0:8883"]', "listen = .*tls.certificate must be set"),
        ('[tls]\nclient_certificates = "optional"', "tls.client_certificates = .*tls.client_ca must be set"),
        ("listen = [", "at end of document"),
        ("a = \xe9", "line 1"),
    ],
)
def test_error_names_the_settings_file(tmp_path: Path, text: str, message: str) -> None:
    path = write(tmp_path, text)
    with pytest.raises(ConfigError, match=message) as caught:
        load(path, {})
    assert str(caught.value).startswith(f"{path}: ")
    assert "\n" not in str(caught.value)


def test_binary_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "broker.toml"
    path.write_bytes(b"\x89PNG")
    with pytest.raises(ConfigError, match=re.escape(str(path))):
        load(path, {})


@pytest.mark.parametrize("name", ["missing.toml", "."])
def test_a_file_that_cannot_be_read(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    with pytest.raises(ConfigError, match=f"{re.escape(str(path))}: cannot be read: "):
        load(path, {})


@pytest.mark.parametrize(
    ("key", "text", "value"),
    [
        ("uvloop", "true", True),
        ("uvloop", "Yes", True),
        ("uvloop", "on", True),
        ("uvloop", "1", True),
        ("limits.retain_available", "FALSE", False),
        ("limits.retain_available", "no", False),
        ("limits.retain_available", "off", False),
        ("limits.retain_available", "0", False),
        ("limits.receive_maximum", "1_000", 1000),
        ("limits.connect_timeout", "2.5", 2.5),
        ("limits.connect_timeout", "2", 2.0),
        ("limits.queue_full", "drop_oldest", "drop_oldest"),
        ("listen", "tcp://a:1, unix:/b", ("tcp://a:1", "unix:/b")),
        ("listen", "", ()),
        ("websocket.origins", "https://a", ("https://a",)),
        ("tls.certificate", "/etc/a=b.pem", "/etc/a=b.pem"),
    ],
)
def test_text_is_converted_to_the_setting_type(key: str, text: str, value: Any) -> None:
    def read(config: Config) -> Any:
        section, _, name = key.rpartition(".")
        return getattr(getattr(config, section) if section else config, name)

    variable = "PYBROKER_" + key.replace(".", "_").upper()
    for config in (load(None, {variable: text}), load(None, {}, [f"{key}={text}"])):
        assert read(config) == value
        assert type(read(config)) is type(value)


@pytest.mark.parametrize(
    ("key", "text", "allowed"),
    [
        ("uvloop", "maybe", "true or false"),
        ("limits.receive_maximum", "ten", "a whole number from 1 to 65535"),
        ("limits.receive_maximum", "1.5", "a whole number from 1 to 65535"),
        ("limits.receive_maximum", "1K", "a whole number from 1 to 65535"),
        ("limits.connect_timeout", "nan", "a number from 0.001 to 86400"),
        ("limits.connect_timeout", "soon", "a number from 0.001 to 86400"),
        ("limits.queue_full", "oldest", "one of "),
        ("listen", "http://a:1", "an address like tcp://"),
        ("listen", "tls://a:1", "unencrypted"),
    ],
)
def test_invalid_value_names_its_source(key: str, text: str, allowed: str) -> None:
    variable = "PYBROKER_" + key.replace(".", "_").upper()
    for source, environ, sets in ((variable, {variable: text}, []), ("--set", {}, [f"{key}={text}"])):
        with pytest.raises(ConfigError) as caught:
            load(None, environ, sets)
        assert str(caught.value).startswith(f"{source}: {key} = ")
        assert f": must be {allowed}" in str(caught.value)


@pytest.mark.parametrize(
    ("environ", "sets", "message"),
    [
        ({"PYBROKER_LISTN": "x"}, [], "unknown variable PYBROKER_LISTN; did you mean PYBROKER_LISTEN"),
        (
            {"PYBROKER_LOG_LEVLE": "info"},
            [],
            "unknown variable PYBROKER_LOG_LEVLE; did you mean PYBROKER_LOG",
        ),
        ({}, ["log.levle=info"], "--set: unknown setting log.levle; did you mean log.level"),
        ({}, ["level=info"], "--set: unknown setting level; did you mean log.level"),
        ({}, ["log=info"], "--set: log is a section: write log.key=value"),
        ({}, ["log.level"], "--set log.level: write it as section.key=value"),
        ({}, ["=1"], "--set =1: write it as"),
    ],
)
def test_unknown_name_gets_a_suggestion(environ: dict[str, str], sets: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=f"^{re.escape(message)}"):
        load(None, environ, sets)


def test_unprefixed_variables_are_ignored() -> None:
    assert load(None, {"PATH": "/bin", "pybroker_listen": "x", "MY_PYBROKER_LISTEN": "x"}) == Config()


def test_flags_over_environment_over_file_over_defaults(tmp_path: Path) -> None:
    path = write(tmp_path, "[limits]\nreceive_maximum = 1\ntopic_alias_maximum = 1\nmaximum_qos = 1")
    environ = {"PYBROKER_LIMITS_TOPIC_ALIAS_MAXIMUM": "2", "PYBROKER_LIMITS_MAXIMUM_QOS": "2"}
    limits = load(path, environ, ["limits.maximum_qos=0", "limits.maximum_qos=1"]).limits
    assert (limits.receive_maximum, limits.topic_alias_maximum, limits.maximum_qos) == (1, 2, 1)
    assert limits.server_keep_alive == Limits().server_keep_alive


def test_listen_flags_replace_the_addresses(tmp_path: Path) -> None:
    path = write(tmp_path, 'listen = ["tcp://a:1", "tcp://a:2"]')
    environ = {"PYBROKER_LISTEN": "tcp://b:1"}
    assert load(path, {}).listen == ("tcp://a:1", "tcp://a:2")
    assert load(path, environ).listen == ("tcp://b:1",)
    assert load(path, environ, ["listen=tcp://c:1"]).listen == ("tcp://c:1",)
    assert load(path, environ, ["listen=tcp://c:1"], ["ws://d", "unix:e"]).listen == ("ws://d", "unix:e")
    with pytest.raises(ConfigError, match=r"^--listen: listen = "):
        load(path, environ, (), ["http://d:1"])


def test_the_environment_names_the_file(tmp_path: Path) -> None:
    path = write(tmp_path, "[limits]\nmaximum_qos = 1")
    other = write(tmp_path / "..", "[limits]\nmaximum_qos = 0")
    assert load(None, {"PYBROKER_CONFIG": path}).limits.maximum_qos == 1
    assert load(other, {"PYBROKER_CONFIG": path}).limits.maximum_qos == 0


def test_environ_defaults_to_os_environ(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYBROKER_LIMITS_MAXIMUM_QOS", "1")
    assert load().limits.maximum_qos == 1
    assert load(None, {}).limits.maximum_qos == 2


def test_changed_settings() -> None:
    assert changed_settings(Config()) == {}
    config = Config(listen=("tcp://a:1",), limits=Limits(maximum_qos=1), log=Log(format="json"))
    assert changed_settings(config) == {
        "listen": ("tcp://a:1",),
        "limits.maximum_qos": 1,
        "log.format": "json",
    }


def test_a_long_value_is_cut_in_an_error() -> None:
    with pytest.raises(ConfigError) as caught:
        Log(level="x" * 10_000)  # type: ignore[arg-type]
    assert len(str(caught.value)) < 400


def test_every_key_has_a_variable_of_its_own() -> None:
    names = [key.replace(".", "_") for key in every_setting()]
    assert len(names) == len(set(names)) > 60
    assert "config" not in names


# A valid value of these settings needs another setting, which the error then names.
REQUIRED_WITH = {
    "cluster.servers": "cluster.engine",
    "auth.jwt.audience": "auth.jwt.key_file",
    "auth.jwt.audiences": "auth.jwt.key_file",
    "auth.jwt.issuer": "auth.jwt.key_file",
    "auth.sql.acl_query": "auth.sql.url",
    "auth.sql.superuser_query": "auth.sql.url",
    "auth.sql.user_query": "auth.sql.url",
    "cluster.tls_key": "cluster.tls_certificate",
    "proxy.protocol": "proxy.networks",
}


@pytest.mark.parametrize("text", ["0", "1"])
def test_each_setting_alone_loads_or_names_the_cause(text: str) -> None:
    for key in every_setting():
        check_single_setting(key, text)


@given(st.sampled_from(sorted(every_setting())), st.text(max_size=20))
def test_any_text_loads_or_raises_config_error(key: str, text: str) -> None:
    check_single_setting(key, text)


def check_single_setting(key: str, text: str) -> None:
    try:
        config = load(None, {}, [f"{key}={text}"])
    except ConfigError as error:
        assert str(error).startswith((f"--set: {key}", f"default: {REQUIRED_WITH.get(key)} "))
    else:
        assert changed_settings(config).keys() <= {key}
