"""The released names of `broker.message_log.retention`."""

from broker.message_log.retention import *

Kept = SegmentFile
