"""The released names of `broker.message_log.segment`."""

from broker.message_log.segment import *
