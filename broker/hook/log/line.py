"""The released names of `broker.message_log.line`."""

from broker.message_log.line import *

SEAL = CHECKSUM_FIELD_BYTES
NOBODY = NO_PUBLISHER
sound = is_intact
sealed = add_checksum
BYTES = frozenset({"cd", "p"})  # keys whose values are bytes, in base64
