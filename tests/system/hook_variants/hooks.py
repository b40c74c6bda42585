"""Hooks that change nothing that a client can see, except for timing."""

import asyncio
import time
from collections import Counter
from dataclasses import replace

from broker import HookBase, LoginHook, Permissions
from broker.topic.match import match


class Delays:
    """Makes hooks wait for a random time, and knows for which ClientIDs they are waiting."""

    def __init__(self, random):
        self._random = random
        self.waiting = Counter()
        self.cancelled = []

    async def wait(self, client_id):
        self.waiting[client_id] += 1
        try:
            await asyncio.sleep(self._random.choice([0, 0.001, 0.002, 0.008]))
        except asyncio.CancelledError:
            self.cancelled.append(client_id)
            raise
        finally:
            self.waiting[client_id] -= 1


class Waiting(HookBase):
    """Waits in each event that may, except for those of `RetainedStore`."""

    def __init__(self, delays):
        self._delays = delays

    async def _wait_for_broker(self, *_):
        await self._delays.wait("")

    async def _wait_for_client(self, client, *_):
        await self._delays.wait(client.client_id)

    async def _wait_for_session(self, client_id):
        await self._delays.wait(client_id)

    async def _pass_on(self, client, value):
        await self._delays.wait(client.client_id)
        return value

    init = stop = _wait_for_broker
    on_auth = on_connect = on_connected = on_disconnect = on_publish = on_unsubscribe = _wait_for_client
    on_session_created = on_session_resumed = on_session_ended = _wait_for_session
    on_subscribe = on_publish_received = _pass_on


class Blocking(HookBase):
    """Has only plain methods. They use up a client's time slice, so its input waits for the next one."""

    def on_connect(self, client, packet):
        return True

    def on_publish(self, client, message):
        time.sleep(0.006)


class Tenants(LoginHook):
    """Routes each user's topics below the user's name, and lets the user read only those."""

    def authenticate(self, client, packet):
        return Permissions(publish="#", subscribe=f"{client.user_name}/#")

    def on_subscribe(self, client, request):
        return replace(request, topic_filter=f"{client.user_name}/{request.topic_filter}")

    def on_publish_received(self, client, message):
        return message.with_(topic_name=f"{client.user_name}/{message.topic_name}")

    def user_may_receive(self, user_name, client_id, topic_name):
        return topic_name.startswith(f"{user_name}/")

    def on_publish_deliver(self, client_id, message):
        return message.with_(topic_name=message.topic_name.partition("/")[2])


class RetainedStore(HookBase):
    """Like a database, it takes time both for the request and for the answer."""

    def __init__(self, delays):
        self._delays = delays
        self._messages = {}

    async def store_retained(self, message):
        await self._delays.wait(message.client_id)
        self._messages[message.topic_name] = message
        await self._delays.wait(message.client_id)

    async def get_retained(self, topic_filter):
        await self._delays.wait("")
        found = [each for name, each in self._messages.items() if match(topic_filter, name)]
        await self._delays.wait("")
        return found
