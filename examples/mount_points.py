"""Give each tenant a topic tree of its own. The clients of acme see `acme/lamp` as `lamp`.

    python examples/mount_points.py
    mosquitto_sub -u ada -P lovelace -t '#' -v
    mosquitto_pub -u alan -P turing -t lamp -m on

- ClientIDs are not mounted, so they must be unique among all tenants.
- Tenants have no queues. `$queue/jobs` is mounted too, and becomes an ordinary topic.
- A tenant gets no answer on a Response Topic under `$reply/`. Let it name one of its own topics.
- If you narrow `publish`, a Response Topic is still judged with its mount point. For answers on `answers/1`,
  grant `acme/answers/#`. A grant of `+/+/status` lets a client direct an answer to `door/status`.
"""

import hmac

from broker import Broker, ClientInfo, Connect, LoginHook, Message, Permissions, SubscribeRequest

PASSWORDS = {"ada": b"lovelace", "alan": b"turing", "grace": b"hopper"}  # a real program keeps salted hashes
TENANTS = {"ada": "acme", "alan": "acme", "grace": "globex"}


def mount_point(client: ClientInfo) -> str:
    """Use only the User Name, because a will has no `client.attributes` after a restart."""
    return TENANTS[client.user_name or ""] + "/"


def move(message: Message, *, remove: str = "", add: str = "") -> Message:
    """Change the prefix of the topic and of any Response Topic."""
    properties = dict(message.properties)
    if "response_topic" in properties:
        properties["response_topic"] = add + properties["response_topic"].removeprefix(remove)
    return message.with_(topic_name=add + message.topic_name.removeprefix(remove), properties=properties)


class MountPoints(LoginHook):
    def authenticate(self, client: ClientInfo, packet: Connect) -> Permissions | bool:
        expected = PASSWORDS.get(client.user_name or "")
        if expected is None or not hmac.compare_digest(expected, packet.password or b""):
            return False
        # `publish` is checked before the mount point is added, and `subscribe` before it is removed.
        return Permissions(publish="#", subscribe=mount_point(client) + "#")

    def on_subscribe(self, client: ClientInfo, request: SubscribeRequest) -> SubscribeRequest:
        return request.with_plain_filter(mount_point(client) + request.plain_filter)

    def on_publish_received(self, client: ClientInfo, message: Message) -> Message:
        """Wills and retained messages pass through here too."""
        if message.topic_name.startswith("$reply/"):  # an answer to `broker.request`
            return message
        return move(message, add=mount_point(client))

    def on_publish_deliver(self, client_id: str, message: Message) -> Message:
        if client_id.startswith("$"):  # the program's own subscriptions see the whole topic
            return message
        return move(message, remove=message.topic_name.partition("/")[0] + "/")


if __name__ == "__main__":
    Broker(hooks=[MountPoints()], listen="tcp://127.0.0.1:1883").run()
