"""The released names of `broker.message_log.line`."""

from broker.message_log.line import *
