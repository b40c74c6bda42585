"""The released names of `broker.message_log.recover`."""

from broker.message_log.recover import *

sound_part = find_intact_prefix
