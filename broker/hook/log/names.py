"""The released names of `broker.message_log.names`."""

from broker.message_log.names import *
