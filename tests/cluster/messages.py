"""Publishes and collects messages across nodes."""

import asyncio


def subscriber(node, topic_filter, client_id="subscriber", **options):
    client = node.connect(client_id)
    client.auto_ack = True
    client.subscribe(topic_filter, **{"qos": 2} | options)
    return client


def payloads(client, count):
    return [client.expect("PUBLISH").payload for _ in range(count)]


async def publish_all(node, messages, **options):
    await asyncio.gather(*(node.broker.publish(topic, payload, **options) for topic, payload in messages))
