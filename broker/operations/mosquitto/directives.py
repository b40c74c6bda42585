"""The scope of each mosquitto directive, and what to say about those without a translation."""

from __future__ import annotations


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


LOGIN_SECONDS = 90  # how long mosquitto waits for a new connection's handshakes and CONNECT
CIPHERS = "DEFAULT"  # mosquitto has OpenSSL's list, which is longer than Python's

ALIASES = {
    "addresses": "address",
    "clientid": "remote_clientid",
    "username": "remote_username",
    "password": "remote_password",
    "maximum_qos": "max_qos",
    "retained_persistence": "persistence",
}

# These belong to a listener with `per_listener_settings true`, and are global otherwise.
SECURITY = _names("allow_anonymous password_file acl_file psk_file allow_zero_length_clientid")
LISTENER = _names(
    """protocol socket_domain max_connections max_qos max_topic_alias cafile capath certfile keyfile crlfile
    ciphers tls_version require_certificate use_identity_as_username bind_interface listener_allow_anonymous
    max_topic_alias_broker http_dir psk_hint websockets_origin accept_protocol_versions
    use_subject_as_username use_username_as_clientid"""
)
BRIDGE = _names(
    """address topic cleansession keepalive_interval remote_clientid remote_username remote_password
    restart_timeout try_private notifications notifications_local_only notification_topic bridge_alpn
    bridge_cafile bridge_capath bridge_certfile bridge_keyfile bridge_insecure bridge_protocol_version
    bridge_max_packet_size bridge_outgoing_retain local_clientid local_cleansession
    bridge_tls_use_os_certs bridge_ciphers"""
)
# Ignoring one of these could expose a listener that was meant to be protected.
PROTECTING = _names(
    """password_file acl_file require_certificate certfile crlfile bind_interface psk_hint psk_file
    websockets_origin use_subject_as_username use_username_as_clientid"""
)

# Values that pybroker's behaviour matches without a setting.
EQUIVALENT = {
    "bridge_attempt_unsubscribe": "true",
    "bridge_require_ocsp": "false",
    "bridge_tls_version": "tlsv1.2",
    "check_retain_source": "false",
    "disable_client_cert_date_checks": "false",
    "enable_control_api": "false",
    "proxy_protocol_v2_require_tls": "false",
    "round_robin": "false",
    "set_tcp_nodelay": "true",
    "start_type": "automatic",
    "upgrade_outgoing_qos": "false",
}

_UNTRANSLATED = {
    "note": {
        "retry_interval store_clean_interval": "obsolete; mosquitto ignores it too",
        "autosave_interval autosave_on_changes": "pybroker saves each change in its store",
        "pid_file": "pybroker stays in the foreground and writes no PID file",
        "log_facility log_timestamp log_timestamp_format connection_messages websockets_log_level": (
            "pybroker's log has its own format; see the [log] settings"
        ),
        "packet_buffer_size retain_expiry_interval": "pybroker needs no such setting",
        "dhparamfile": "pybroker has its own Diffie-Hellman group, of 2048 bits",
        "set_tcp_nodelay": "pybroker always sets TCP_NODELAY",
        "auto_id_prefix listener_auto_id_prefix": "pybroker chooses its own client IDs",
        "cafile capath": "not used without certfile",
        "crlfile": "not used without require_certificate",
        "psk_file": "not used without psk_hint",
        "auth_plugin_deny_special_chars": "a pattern of an ACL never matches a name with a wildcard",
        """bridge_max_topic_alias bridge_receive_maximum bridge_reload_type bridge_tcp_keepalive
        bridge_tcp_user_timeout""": "a bridge needs no such setting",
        "local_clientid local_username local_password": "a bridge needs no local login",
        "bridge_attempt_unsubscribe": "a bridge unsubscribes from the filters that you remove",
        "persistence_location persistence_file": "not used without persistence true",
        """notification_topic ciphers bridge_ciphers tls_version socket_domain
        websockets_origin""": "has no effect here",
    },
    "warning": {
        "http_dir": "pybroker serves no files",
        "enable_control_api": "pybroker has no $CONTROL/broker topics; use `pybroker ctl` or the admin API",
        "disable_client_cert_date_checks": "pybroker refuses client certificates that have expired",
        "start_type idle_timeout threshold": "a bridge is always connected",
        "round_robin": "a bridge tries its addresses in order",
        "check_retain_source": "retained messages stay when their publisher loses access",
        "allow_duplicate_messages": "a client gets one copy per Subscription Identifier (protocol.overlap)",
        """upgrade_outgoing_qos max_inflight_bytes bridge_bind_address bridge_tls_version ciphers_tls1.3
        bridge_ciphers_tls1.3 bridge_session_expiry_interval""": "pybroker has no such setting",
    },
    "error": {
        "bridge_psk bridge_identity": "a bridge cannot use a pre-shared key; use a certificate or a password",
        "enable_proxy_protocol": "set proxy.protocol, and name your proxies in proxy.networks",
        "mount_point clientid_prefixes": "this restriction needs a hook",
        """tls_engine tls_engine_kpass_sha1 tls_keyform bridge_require_ocsp
        proxy_protocol_v2_require_tls""": "not supported",
    },
}
_EXPLANATIONS = {
    name: (level, text)
    for level, groups in _UNTRANSLATED.items()
    for names, text in groups.items()
    for name in names.split()
}


def explain(name: str) -> tuple[str, str]:
    """Return the severity and the reason for leaving a directive out."""
    return _EXPLANATIONS.get(name, ("error", "unknown directive, which might restrict access"))
