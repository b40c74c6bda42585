"""The fast lane runs only with rules that it knows, and every setting and hook event has been judged."""

from pathlib import Path

import pytest

from broker import Config, HookBase
from broker.config import every_setting, load
from broker.config.schema import Section, settings_of
from broker.hook.base import EVENTS
from broker.mqtt.client import no_fast_lane
from broker.mqtt.fastlane.lane import KNOWN_EVENTS, KNOWN_SECTIONS, KNOWN_SETTINGS
from broker.operations.installation.locations import load_settings
from tests.mqtt.fastlane.by_hand import joined, publishes, take
from tests.support.made import hook
from tests.support.peer import memory_broker, run_async

# These need every message, so they stay out of the fast lane's lists.
EVENTS_THAT_TURN_IT_OFF = {"can_read", "on_publish_deliver", "on_delivered", "on_acknowledged"}
SETTINGS_THAT_TURN_IT_OFF = {
    "limits.maximum_byte_rate",
    "limits.maximum_message_rate",
    "limits.message_expiry_interval",
}
# The fast lane trusts these sections as a whole. Add a name only if the fast lane cannot skip its rule.
TRUSTED_SETTINGS = {
    "transport": "engine socket_mode",
    "listeners": "address auth acl tls proxy",
    "auth": """password_file anonymous user_name_as_client_id failure_delay hash_threads jwt.secret
        jwt.key_file jwt.jwks_url jwt.issuer jwt.audience jwt.audiences jwt.user_claim jwt.leeway http.url
        http.format http.encoding http.authorization http.timeout http.cache_time sql.url sql.secret_file
        sql.secret_variable sql.user_query sql.superuser_query sql.acl_query sql.sha256_salt sql.recheck
        sql.timeout""",
    "proxy": "networks protocol header",
    "tls": """certificate key chain client_ca crl client_certificates user_name psk_file psk_hint
        psk_user_name minimum_version ciphers handshake_timeout""",
    "websocket": "origins require_subprotocol maximum_header_size",
    "acl": "file",
    "dynamic_security": "file",
    "http": "listen socket token read_token trust_loopback",
    "store": "path fsync fsync_for on_failure import_from import_bridges delay_retained",
    "cluster": """engine servers user password token credentials tls_ca tls_certificate tls_key name prefix
        replicas log_bytes lease checkpoint_interval batch_interval join_timeout""",
    "cable": """enabled paths topic_prefix history public_streams anonymous secret streams_secret
        broadcast_key api_key rpc_key jwt_secret channel_streams streams_whisper presence broadcast_cors
        sessions_ttl presence_ttl restore_hold ping_interval pong_timeout maximum_message_size rpc_url
        rpc_headers rpc_timeout rpc_concurrency rpc_queue_size redis_url redis_stream redis_group""",
    "channels": "enabled path failures maximum_message_size maximum_channels presence bridge",
    "queues": """enabled rules maximum_messages maximum_bytes maximum_age retention_for overflow in_flight
        ack_wait reject_delay maximum_deliveries cursor_interval transient_retention expiry properties
        maximum_queues maximum_clients maximum_total_bytes""",
    "streams": "topics maximum_messages maximum_age retention_for maximum_streams maximum_total_bytes",
    "broadcast": "publishers keep maximum_messages",
    "bridges": """name address fallback_addresses version client_id user_name password ca certificate key
        check_hostname ciphers alpn clean_start keep_alive retry_delay maximum_retry_delay in_flight
        maximum_rate maximum_packet_size maximum_bytes maximum_messages maximum_age queue_full queue_offline
        retain bridge_bit loop_detection state_topic local_state_topic topics.filter topics.direction
        topics.qos topics.local_prefix topics.remote_prefix""",
    "forwards": """name topic exclude to format table columns measurement tags fields time types unfit missing
        time_zone body on_302 headers options secret_file secret_variable ca concurrency timeout overflow""",
    "dedup": "enabled maximum_producers",
    "message_log": """path node fsync fsync_interval compress segment_bytes segment_seconds overflow
        maximum_records maximum_bytes topics topics_out max_payload also deliveries sample retention_seconds
        retention_bytes retention_hard""",
    "log": "level format file subscriptions packets",
}
QUESTION = "Does the fast lane follow it? See 'New settings and events' in docs/development/fast-lane.md."
FAST = "capacity.fast_lane=true"  # the suite also runs with another default
MOSQUITTO_CONF = """
listener 1883 127.0.0.1
allow_anonymous true
persistence true
max_connections 500
max_inflight_messages 40
max_queued_messages 5000
max_keepalive 600
message_size_limit 100000
persistent_client_expiration 14d
queue_qos0_messages true
sys_interval 5
"""


def has_fast_lane(config, *hooks):
    return memory_broker(config, hooks=hooks)._mqtt_server._context.fast_lane is not no_fast_lane


def configured(*sets):
    return load(None, {}, [FAST, *sets])


def keys_of(section, prefix=""):
    """Yield the key of each setting, including those in lists of tables."""
    for name, setting in settings_of(section).items():
        inner = setting.table or setting.type
        if issubclass(inner, Section) and setting.default is not None:  # None: it repeats another section
            yield from keys_of(inner, f"{prefix}{name}.")
        else:
            yield prefix + name


def keys_in(table):
    return {f"{section}.{name}" for section, names in table.items() for name in names.split()}


def test_every_event_has_been_judged():
    assert set(EVENTS) == {*KNOWN_EVENTS.split(), *EVENTS_THAT_TURN_IT_OFF}, QUESTION


def test_every_setting_has_been_judged():
    top_level = set(KNOWN_SECTIONS.split()) - set(TRUSTED_SETTINGS)
    judged = top_level | keys_in(KNOWN_SETTINGS) | keys_in(TRUSTED_SETTINGS) | SETTINGS_THAT_TURN_IT_OFF
    assert set(keys_of(Config)) == judged, QUESTION
    assert set(TRUSTED_SETTINGS) <= set(KNOWN_SECTIONS.split())


@pytest.mark.parametrize("key", sorted(SETTINGS_THAT_TURN_IT_OFF))
def test_rule_that_the_fast_lane_does_not_follow_is_off_by_default(key):
    assert not every_setting()[key].default, "only a changed setting turns the fast lane off"


def test_unknown_event_turns_the_fast_lane_off():
    class Newer(HookBase):
        provides = frozenset({"on_something_new"})

    assert not has_fast_lane(configured(), Newer())


@pytest.mark.parametrize(
    ("section", "name", "value"),
    [
        ("limits", "queue_full", "refuse"),
        ("limits", "maximum_queued_bytes", "64MiB"),  # the default's number, but without its exceptions
        ("protocol", "anonymous", "never"),
        ("capacity", "maximum_bytes", "100MiB"),
    ],
)
def test_unknown_setting_turns_the_fast_lane_off_once_it_is_changed(section, name, value, monkeypatch):
    changed = configured(f"{section}.{name}={value}")
    assert has_fast_lane(changed)
    others = [each for each in KNOWN_SETTINGS[section].split() if each != name]
    monkeypatch.setitem(KNOWN_SETTINGS, section, " ".join(others))
    assert has_fast_lane(configured())
    assert not has_fast_lane(changed)


@pytest.mark.parametrize("event", EVENTS)
def test_only_events_that_need_every_message_turn_the_fast_lane_off(event):
    partners = {"on_taken": "on_taken_run", "on_taken_run": "on_taken"}
    partners |= {"store_retained": "get_retained", "get_retained": "store_retained"}
    handler = hook(**dict.fromkeys([event, partners.get(event, event)], lambda *args: True))
    assert has_fast_lane(configured(), handler) == (event not in EVENTS_THAT_TURN_IT_OFF)


def other_value(setting):
    """Return the text of a valid value that is not the default."""
    if setting.choices:
        return next(each for each in setting.choices if each != setting.default)
    if setting.type is bool:
        return str(not setting.default)
    if setting.type is int:
        return str(setting.default - 1 if setting.default else 1000)
    if setting.type is float:
        return str(setting.default / 2 or 1000)
    return "$app/"


@pytest.mark.parametrize("key", [key for key in keys_of(Config) if key.partition(".")[0] in KNOWN_SETTINGS])
def test_only_settings_that_need_every_message_turn_the_fast_lane_off(key):
    config = configured(f"{key}={other_value(every_setting()[key])}")
    assert has_fast_lane(config) == (key not in {*SETTINGS_THAT_TURN_IT_OFF, "capacity.fast_lane"})


def test_settings_of_trusted_sections_keep_the_fast_lane():
    sets = ["auth.jwt.leeway=5", "cluster.name=idle", "queues.overflow=drop_oldest", "uvloop=true"]
    assert has_fast_lane(configured(*sets))


@run_async
async def test_served_mosquitto_conf_keeps_the_fast_lane(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mosquitto.conf").write_text(MOSQUITTO_CONF)
    config = load_settings("mosquitto.conf", [FAST], ["memory:"])
    async with memory_broker(config) as broker:
        await joined(broker, "subscriber", "t")
        await joined(broker, "publisher")
        assert take(broker, "publisher", publishes("t", "t", "t")) == b""
