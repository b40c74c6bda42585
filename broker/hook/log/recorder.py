"""The released names of `broker.message_log.recorder`."""

from broker.message_log.recorder import *
