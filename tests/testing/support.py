"""Sends messages to the kit, and catches its failures."""

import pytest


def failure(call, *arguments, within=0, **options):
    with pytest.raises(AssertionError) as caught:
        call(*arguments, within=within, **options)
    return str(caught.value)


def send(client, topic, payload, **options):
    client.publish(topic, payload, qos=1, **options).wait_for_publish(20)
