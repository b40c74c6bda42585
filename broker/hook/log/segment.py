"""The released names of `broker.message_log.segment`."""

from broker.message_log.segment import *

GZIP = GZIP_WBITS
PART = PART_SUFFIX
READ = READ_BYTES
AT_ONCE = MIN_COMPRESS_BYTES
