"""The Reason Codes that each packet may carry [MQTT5 2.4]."""

from __future__ import annotations

from typing import Final

from broker.errors import ReasonCode

_GENERAL_FAILURES: Final[frozenset[int]] = frozenset(
    {
        ReasonCode.UNSPECIFIED_ERROR,
        ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR,
        ReasonCode.NOT_AUTHORIZED,
        ReasonCode.PACKET_IDENTIFIER_IN_USE,
    }
)
_GRANTS: Final[frozenset[int]] = frozenset(
    {ReasonCode.GRANTED_QOS_0, ReasonCode.GRANTED_QOS_1, ReasonCode.GRANTED_QOS_2}
)

# PUBACK and PUBREC [MQTT5 3.4.2.1, 3.5.2.1]
ACK_FAILURE_CODES: Final = _GENERAL_FAILURES | {
    ReasonCode.TOPIC_NAME_INVALID,
    ReasonCode.QUOTA_EXCEEDED,
    ReasonCode.PAYLOAD_FORMAT_INVALID,
}
ACK_CODES: Final = ACK_FAILURE_CODES | {ReasonCode.SUCCESS, ReasonCode.NO_MATCHING_SUBSCRIBERS}

# PUBREL and PUBCOMP [MQTT5 3.6.2.1, 3.7.2.1]
RELEASE_CODES: Final[frozenset[int]] = frozenset({ReasonCode.SUCCESS, ReasonCode.PACKET_IDENTIFIER_NOT_FOUND})

# UNSUBACK and SUBACK [MQTT5 3.11.3, 3.9.3]
UNSUBACK_FAILURE_CODES: Final = _GENERAL_FAILURES | {ReasonCode.TOPIC_FILTER_INVALID}
UNSUBACK_CODES: Final = UNSUBACK_FAILURE_CODES | {ReasonCode.SUCCESS, ReasonCode.NO_SUBSCRIPTION_EXISTED}
SUBACK_FAILURE_CODES: Final = UNSUBACK_FAILURE_CODES | {
    ReasonCode.QUOTA_EXCEEDED,
    ReasonCode.SHARED_SUBSCRIPTIONS_NOT_SUPPORTED,
    ReasonCode.SUBSCRIPTION_IDENTIFIERS_NOT_SUPPORTED,
    ReasonCode.WILDCARD_SUBSCRIPTIONS_NOT_SUPPORTED,
}
SUBACK_CODES: Final = SUBACK_FAILURE_CODES | _GRANTS
SUBACK_CODES_3X: Final = _GRANTS | {ReasonCode.UNSPECIFIED_ERROR}

# AUTH [MQTT5 3.15.2.1]
AUTH_CODES: Final[frozenset[int]] = frozenset(
    {ReasonCode.SUCCESS, ReasonCode.CONTINUE_AUTHENTICATION, ReasonCode.RE_AUTHENTICATE}
)

# DISCONNECT [MQTT5 3.14.2.1]
_DISCONNECT_CODES: Final[frozenset[int]] = frozenset(
    {
        ReasonCode.NORMAL_DISCONNECTION,
        ReasonCode.UNSPECIFIED_ERROR,
        ReasonCode.MALFORMED_PACKET,
        ReasonCode.PROTOCOL_ERROR,
        ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR,
        ReasonCode.TOPIC_NAME_INVALID,
        ReasonCode.RECEIVE_MAXIMUM_EXCEEDED,
        ReasonCode.TOPIC_ALIAS_INVALID,
        ReasonCode.PACKET_TOO_LARGE,
        ReasonCode.MESSAGE_RATE_TOO_HIGH,
        ReasonCode.QUOTA_EXCEEDED,
        ReasonCode.ADMINISTRATIVE_ACTION,
        ReasonCode.PAYLOAD_FORMAT_INVALID,
    }
)
CLIENT_DISCONNECT_CODES: Final = _DISCONNECT_CODES | {ReasonCode.DISCONNECT_WITH_WILL_MESSAGE}
SERVER_DISCONNECT_CODES: Final = _DISCONNECT_CODES | {
    ReasonCode.NOT_AUTHORIZED,
    ReasonCode.SERVER_BUSY,
    ReasonCode.SERVER_SHUTTING_DOWN,
    ReasonCode.KEEP_ALIVE_TIMEOUT,
    ReasonCode.SESSION_TAKEN_OVER,
    ReasonCode.TOPIC_FILTER_INVALID,
    ReasonCode.RETAIN_NOT_SUPPORTED,
    ReasonCode.QOS_NOT_SUPPORTED,
    ReasonCode.USE_ANOTHER_SERVER,
    ReasonCode.SERVER_MOVED,
    ReasonCode.SHARED_SUBSCRIPTIONS_NOT_SUPPORTED,
    ReasonCode.CONNECTION_RATE_EXCEEDED,
    ReasonCode.MAXIMUM_CONNECT_TIME,
    ReasonCode.SUBSCRIPTION_IDENTIFIERS_NOT_SUPPORTED,
    ReasonCode.WILDCARD_SUBSCRIPTIONS_NOT_SUPPORTED,
}

# CONNACK [MQTT5 3.2.2.2]
CONNACK_FAILURE_CODES: Final[frozenset[int]] = frozenset(
    {
        ReasonCode.UNSPECIFIED_ERROR,
        ReasonCode.MALFORMED_PACKET,
        ReasonCode.PROTOCOL_ERROR,
        ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR,
        ReasonCode.UNSUPPORTED_PROTOCOL_VERSION,
        ReasonCode.CLIENT_IDENTIFIER_NOT_VALID,
        ReasonCode.BAD_USER_NAME_OR_PASSWORD,
        ReasonCode.NOT_AUTHORIZED,
        ReasonCode.SERVER_UNAVAILABLE,
        ReasonCode.SERVER_BUSY,
        ReasonCode.BANNED,
        ReasonCode.BAD_AUTHENTICATION_METHOD,
        ReasonCode.TOPIC_NAME_INVALID,
        ReasonCode.PACKET_TOO_LARGE,
        ReasonCode.QUOTA_EXCEEDED,
        ReasonCode.PAYLOAD_FORMAT_INVALID,
        ReasonCode.RETAIN_NOT_SUPPORTED,
        ReasonCode.QOS_NOT_SUPPORTED,
        ReasonCode.USE_ANOTHER_SERVER,
        ReasonCode.SERVER_MOVED,
        ReasonCode.CONNECTION_RATE_EXCEEDED,
    }
)
