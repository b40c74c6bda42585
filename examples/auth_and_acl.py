"""Check passwords and topic permissions in a hook.

Each user owns the topics below `users/<name>/`, and everybody may read `public/#`.
docs/operations/acl.md shows how to write such rules in a file instead.

    python examples/auth_and_acl.py
    mosquitto_sub -u ada -P lovelace -t 'users/ada/#' -t 'public/#' -v
"""

import asyncio
import contextlib
import hmac

from broker import Broker, ClientInfo, Connect, LoginHook, NotAuthorized, SubscribeRequest

PASSWORDS = {"ada": b"lovelace", "grace": b"hopper"}  # a real program keeps salted hashes


class Users(LoginHook):
    def authenticate(self, client: ClientInfo, packet: Connect) -> bool:
        expected = PASSWORDS.get(packet.user_name or "")
        return expected is not None and hmac.compare_digest(expected, packet.password or b"")

    def may_publish(self, client: ClientInfo, topic_name: str) -> bool:
        """Permissions are cached. Call `broker.ask_again()` after changing the rules."""
        return topic_name.startswith(f"users/{client.user_name}/")

    def user_may_receive(self, user_name: str | None, client_id: str, topic_name: str) -> bool:
        """Also covers retained messages and offline sessions."""
        return topic_name.startswith((f"users/{user_name}/", "public/"))

    async def on_subscribe(self, client: ClientInfo, request: SubscribeRequest) -> SubscribeRequest:
        if not request.plain_filter.startswith((f"users/{client.user_name}/", "public/")):
            raise NotAuthorized(f"{client.user_name} subscribes to {request.topic_filter}")
        return request


async def main() -> None:
    async with Broker(hooks=[Users()], listen="tcp://127.0.0.1:1883") as broker:
        await broker.publish("public/notice", b"welcome", retain=True)
        await broker.serve()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(main())
