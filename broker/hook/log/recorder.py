"""The released names of `broker.message_log.recorder`."""

from broker.message_log.recorder import *

BATCH = MAX_BATCH_RECORDS
BATCH_BYTES = MAX_BATCH_BYTES
TURN = RECORDS_PER_GIL_YIELD
LINGER = LINGER_SECONDS
RETRY = RETRY_SECONDS
UNSYNCED = MAX_UNSYNCED_BYTES
RecorderTerms = RecorderOptions
Group = LineGroup
