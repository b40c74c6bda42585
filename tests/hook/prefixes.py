"""Hooks that hide a prefix from clients, with read rules that name the prefix."""

from broker import LoginHook, Permissions


class Prefixed(LoginHook):
    """Clients may read the routed topics in *readable*. Those under `acme/kept` keep their prefix."""

    def __init__(self, *readable):
        self.readable = readable

    def authenticate(self, client, packet):
        return True

    def on_subscribe(self, client, request):
        return request.with_plain_filter("acme/" + request.plain_filter)

    def on_publish_received(self, client, message):
        return message.with_(topic_name="acme/" + message.topic_name)

    def on_publish_deliver(self, client_id, message):
        if message.topic_name.startswith("acme/kept"):
            return message
        return message.with_(topic_name=message.topic_name.removeprefix("acme/"))


class ByLogin(Prefixed):
    def authenticate(self, client, packet):
        return Permissions(publish="#", subscribe=self.readable)


class ByHook(Prefixed):
    def user_may_receive(self, user_name, client_id, topic_name):
        return topic_name in self.readable
