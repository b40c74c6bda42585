"""The released names of `broker.message_log.runs`."""

from broker.message_log.runs import *
