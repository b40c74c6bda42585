"""The released names of `broker.message_log.runs`."""

from broker.message_log.runs import *

KNOWN = MAX_CACHED_TEXTS
LONGEST = MAX_CACHED_TOPIC_BYTES
Runs = RunFormatter
